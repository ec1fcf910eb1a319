// Fits, zooms and searches the flame graph that contains this script, and describes the chosen bar.
// It is XML in a file of its own and HTML in a page, so it avoids the two characters that only one
// of them would need escaped.
"use strict";
(() => {
  const svg = document.currentScript.closest("svg");
  const [letter, padding, margin] = ["letter", "padding", "margin"].map((key) => +svg.dataset[key]);
  const container = svg.parentElement; // null in a file of its own
  const bars = [...svg.querySelectorAll("g")].map((group) => ({
    group,
    rect: group.querySelector("rect"),
    label: group.querySelector("text"),
    name: group.dataset.name,
    left: +group.dataset.left,
    right: +group.dataset.left + +group.dataset.share,
    top: +group.querySelector("rect").getAttribute("y"),
  }));

  let focus = bars[0];

  // Lays the graph out for the room that it has. Scaling the picture would also scale its text.
  function fit() {
    const room = container ? container.clientWidth : innerWidth - 2 * margin; // beside a scroll bar
    const title = svg.querySelector(".title");
    title.style.fontSize = "";
    const titleWidth = title.getComputedTextLength();
    // A title that is too long shrinks by up to a third, before the graph has to be scrolled.
    const whole = Math.max(room, Math.ceil((2 / 3) * titleWidth) + 2 * margin);
    svg.dataset.width = whole - 2 * margin;
    if (titleWidth > svg.dataset.width) {
      const fontPx = parseFloat(getComputedStyle(title).fontSize);
      title.style.fontSize = `${Math.floor((fontPx * svg.dataset.width) / titleWidth)}px`;
    }
    svg.setAttribute("width", whole);
    svg.viewBox.baseVal.width = whole;
    svg.querySelector(".page").setAttribute("width", whole);
    svg.querySelector(".chosen").parentNode.setAttribute("width", svg.dataset.width);
    zoom(focus);
  }

  function zoom(target) {
    focus = target;
    const scale = svg.dataset.width / (focus.right - focus.left);
    for (const bar of bars) {
      const left = Math.max(bar.left, focus.left);
      const pixels = (Math.min(bar.right, focus.right) - left) * scale;
      const letters = Math.floor((pixels - 2 * padding) / letter);
      bar.group.style.display = pixels > 0.1 ? "" : "none";
      bar.group.classList.toggle("above", focus.top > bar.top);
      bar.rect.setAttribute("x", (left - focus.left) * scale);
      bar.rect.setAttribute("width", Math.max(0, pixels));
      bar.label.setAttribute("x", (left - focus.left) * scale + padding);
      bar.label.textContent = shorten(bar.name, letters);
    }
  }

  // Returns a bar and those above it, the nearest first. Callers precede their callees in `bars`.
  function withCallers(bar) {
    const chain = [bar];
    for (const other of bars.slice(0, bars.indexOf(bar)).reverse()) {
      if (chain.at(-1).top > other.top) chain.push(other);
    }
    return chain;
  }

  // Shows a bar's time, and on a page the source of the nearest line that has one.
  function choose(bar) {
    for (const other of bars) other.group.setAttribute("tabindex", other === bar ? 0 : -1);
    svg.querySelector(".chosen").textContent = bar.group.querySelector("title").textContent;
    const sources = [...(container?.parentElement.querySelectorAll("[data-location]") ?? [])];
    const sourceOf = ({ name }) => sources.find((one) => name.endsWith(`(${one.dataset.location})`));
    const shown = bar === bars[0] ? sources[0] : withCallers(bar).map(sourceOf).find(Boolean);
    for (const source of sources) source.hidden = source !== shown;
  }

  // The arrows lead to a bar's neighbours, and Enter zooms, so the whole graph is one tab stop.
  function press(bar, event) {
    const visible = bars.filter((other) => other.group.style.display !== "none");
    const row = visible.filter((other) => other.top === bar.top);
    const following = visible[visible.indexOf(bar) + 1];
    const next = {
      ArrowLeft: row[row.indexOf(bar) - 1],
      ArrowRight: row[row.indexOf(bar) + 1],
      ArrowUp: withCallers(bar)[1],
      ArrowDown: following?.top > bar.top ? following : null,
      Enter: bar,
    };
    if (!(event.key in next)) return;
    event.preventDefault();
    if (event.key === "Enter") zoom(bar);
    next[event.key]?.group.focus();
  }

  function shorten(name, letters) {
    if (3 > letters) return "";
    if (letters >= name.length) return name;
    const withoutFolders = name.replaceAll(/\([^()]*\//g, "(");
    if (letters >= withoutFolders.length) return withoutFolders;
    return `${withoutFolders.slice(0, letters - 1)}…`;
  }

  function search(words) {
    // `AllGathers` is not NCCL's timer `allgathers`, so letter case counts if any name has it.
    const exact = bars.filter((bar) => bar.name.includes(words));
    const inAnyCase = (bar) => bar.name.toLowerCase().includes(words.toLowerCase());
    const matches = words === words.toLowerCase() || !exact.length ? bars.filter(inAnyCase) : exact;
    for (const bar of bars) bar.group.classList.remove("match");
    // A match within another match must not count twice.
    let [share, reached] = [0, 0];
    for (const bar of words ? matches.sort((one, other) => one.left - other.left) : []) {
      bar.group.classList.add("match");
      share += Math.max(0, bar.right - Math.max(bar.left, reached));
      reached = Math.max(reached, bar.right);
    }
    svg.querySelector(".matched").textContent = words ? `${(100 * share).toFixed(1)}% match` : "";
  }

  if (!bars.length) return;
  // The observer also reports the first width, and that of a closed section once it is opened.
  if (container) new ResizeObserver(fit).observe(container);
  else addEventListener("resize", fit);
  fit();
  for (const bar of bars) {
    bar.group.setAttribute("tabindex", bar === bars[0] ? 0 : -1);
    bar.group.addEventListener("focus", () => choose(bar));
    bar.group.addEventListener("keydown", (event) => press(bar, event));
    bar.group.addEventListener("click", () => {
      choose(bar);
      zoom(bar);
    });
  }
  svg.querySelector("input").addEventListener("input", (event) => search(event.target.value));
})();
