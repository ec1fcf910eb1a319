// Shows each state that the server sends, and at the end becomes the report. Names come from users'
// code, so they are only ever set as text. The chart is plain SVG: the browser often shares its
// cores with the run.
"use strict";
(async () => {
  const byId = (id) => document.getElementById(id);
  const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

  function element(tag, properties, ...children) {
    const made = Object.assign(document.createElement(tag), properties);
    made.append(...children);
    return made;
  }

  function duration(seconds) {
    if (seconds >= 120) return `${Math.floor(seconds / 60)} min ${Math.floor(seconds % 60)} s`;
    if (seconds >= 1 || seconds === 0) return `${seconds.toFixed(seconds < 10 && seconds % 1 ? 1 : 0)} s`;
    return `${Number((1000 * seconds).toPrecision(2))} ms`;
  }

  function size(bytes) {
    const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
    return `${Number((bytes / 1024 ** power).toPrecision(3))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
  }

  function showBars(bars) {
    byId("bars").replaceChildren(...bars.flatMap(({ text, share, left_s }) => {
      const left = left_s === null ? "" : `, about ${duration(Math.ceil(left_s))} left`;
      const ends = [text, `${Math.round(100 * share)} %${left}`].map((each) => element("span", {}, each));
      return [element("div", { className: "ends" }, ...ends), element("progress", { value: share })];
    }));
  }

  // Draws the ranks over time as stacked areas, and the present numbers as their legend.
  function showPhases({ moments, colours }) {
    const colour = (phase) => (Object.hasOwn(colours, phase) ? colours[phase] : "var(--other)");
    const counts = moments.map(([, phases]) => new Map(Object.entries(phases)));
    const names = [...new Set(counts.flatMap((each) => [...each.keys()]))];
    const [since, until] = [moments[0]?.[0] ?? 0, moments.at(-1)?.[0] ?? 0];
    const most = Math.max(1, ...counts.map((each) => [...each.values()].reduce((a, b) => a + b, 0)));
    const edge = (heights) => heights.map((height, at) =>
      `${(1000 * (moments[at][0] - since)) / (until - since || 1)},${(1000 * height) / most}`);
    let above = moments.map(() => 0);
    byId("phases").replaceChildren(...names.map((name) => {
      const below = above.map((height, at) => height + (counts[at].get(name) ?? 0));
      const area = document.createElementNS("http://www.w3.org/2000/svg", "polygon");
      area.setAttribute("points", [...edge(above), ...edge(below).reverse()].join(" "));
      area.style.fill = colour(name);
      above = below;
      return area;
    }));
    byId("since").textContent = duration(since);
    byId("until").textContent = duration(until);
    byId("legend").replaceChildren(...names.map((name) => element("li", {},
      element("i", { style: `background: ${colour(name)}` }),
      `${name} `,
      element("b", {}, (counts.at(-1).get(name) ?? 0).toLocaleString("en")),
    )));
  }

  function tiles({ rates, levels }) {
    const amount = (name, value) => (["bytes", "memory"].includes(name) ? size : compact.format)(value);
    const pairs = [
      ...Object.entries(rates).map(([name, rate]) =>
        name === "CPU" ? [rate.toFixed(2), "cores busy"] : [amount(name, rate), `${name}/s`]),
      ...Object.entries(levels).map(([name, level]) => [amount(name, level), name]),
    ];
    const made = pairs.map(([value, name]) => element("div", {}, element("b", {}, value), name));
    return element("div", { className: "tiles" }, ...made);
  }

  // The board lists only one kind of lateness at a time.
  const explanations = {
    absent: "These are not running, so the others may be waiting for them.",
    busy: "These have been computing or sleeping the longest. Those that wait for them are not listed.",
    waiting: "Nobody is late on their own. These have been waiting the longest.",
    none: "Nobody stands out. Ranks that only wait for other ranks are not listed.",
  };

  function showSlowest(members) {
    byId("lateness").textContent = explanations[members[0]?.at(-1) ?? "none"];
    byId("slowest").replaceChildren(...members.map(([who, what, seconds]) => element("tr", {},
      ...[who, what].map((each) => element("td", { className: "word" }, each)),
      element("td", {}, `for ${duration(seconds)}`),
    )));
  }

  function show(state) {
    byId("title").textContent = state.title;
    document.title = `${Math.round(100 * (state.bars[0]?.share ?? 0))} % ${state.title}`;
    const kind = state.is_simulated
      ? "This run is simulated. The rates and the times under Slowest are in virtual time."
      : "This run is measured on this machine, where all ranks share the cores.";
    const run = state.run ? `${state.run}. ${kind} ` : "";
    byId("status").textContent = `${run}Running for ${duration(state.elapsed_s)}.`;
    showBars(state.bars);
    showPhases(state);
    byId("rates").replaceChildren(tiles(state.ranks));
    byId("servers").replaceChildren(...Object.entries(state.servers).flatMap(
      ([name, figures]) => [element("h3", {}, name), tiles(figures)]));
    showSlowest(state.slowest);
    byId("cost").textContent = `Serving this page has used ${duration(state.page_cpu_s)} of CPU time.`;
  }

  // Returns the report; nothing if the command has ended without one.
  async function follow() {
    const address = `/${location.pathname.split("/")[1]}/state?${Math.random()}`;
    for (;;) {
      const answer = await fetch(address).catch(() => null);
      if (!answer?.ok) return "";
      if (answer.headers.get("Content-Type").startsWith("text/html")) return answer.text();
      show(await answer.json());
    }
  }

  const report = await follow();
  if (report) {
    document.open();
    document.write(report);
    document.close();
  } else {
    byId("status").textContent = "The command ended without a report. Its terminal shows why.";
    byId("status").className = "bad";
  }
})();
