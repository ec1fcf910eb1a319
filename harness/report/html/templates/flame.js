// Zooms and searches the flame graph that contains this script. It is XML in a file of its own and
// HTML in a page, so it avoids the two characters that only one of them would need escaped.
"use strict";
(() => {
  const svg = document.currentScript.closest("svg");
  const [width, letter, padding] = ["width", "letter", "padding"].map((name) => +svg.dataset[name]);
  const bars = [...svg.querySelectorAll("g")].map((group) => ({
    group,
    rect: group.querySelector("rect"),
    label: group.querySelector("text"),
    name: group.dataset.name,
    left: +group.dataset.left,
    right: +group.dataset.left + +group.dataset.share,
    top: +group.querySelector("rect").getAttribute("y"),
  }));

  function zoom(focus) {
    const scale = width / (focus.right - focus.left);
    for (const bar of bars) {
      const left = Math.max(bar.left, focus.left);
      const pixels = (Math.min(bar.right, focus.right) - left) * scale;
      const letters = Math.floor((pixels - 2 * padding) / letter);
      bar.group.style.display = pixels > 0.1 ? "" : "none";
      bar.group.classList.toggle("above", focus.top > bar.top);
      bar.rect.setAttribute("x", (left - focus.left) * scale);
      bar.rect.setAttribute("width", Math.max(0, pixels));
      bar.label.setAttribute("x", (left - focus.left) * scale + padding);
      const short = bar.name.length > letters ? `${bar.name.slice(0, letters - 1)}…` : bar.name;
      bar.label.textContent = letters >= 3 ? short : "";
    }
  }

  function search(words) {
    const matches = bars.filter((bar) => bar.name.toLowerCase().includes(words.toLowerCase()));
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

  for (const bar of bars) bar.group.addEventListener("click", () => zoom(bar));
  svg.querySelector("input").addEventListener("input", (event) => search(event.target.value));
})();
