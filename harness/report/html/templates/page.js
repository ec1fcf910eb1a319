// Draws the charts. Draws them again when the light or dark mode or the window's width changes, and
// before and after printing.
"use strict";
(() => {
  const config = {
    responsive: true,
    displaylogo: false,
    showSendToCloud: false, // nothing of a report is sent anywhere
    plotlyServerURL: "",
    modeBarButtonsToRemove: ["lasso2d", "select2d"],
  };

  // Replaces the names of CSS variables in a figure by their values: plotly does not know them.
  function coloured(value, style) {
    if (typeof value === "string") {
      const name = /^var\((--[\w-]+)\)$/.exec(value);
      return name ? style.getPropertyValue(name[1]).trim() : value;
    }
    if (Array.isArray(value)) return value.map((each) => coloured(each, style));
    if (value && typeof value === "object") {
      return Object.fromEntries(
        Object.entries(value).map(([key, each]) => [key, coloured(each, style)]),
      );
    }
    return value;
  }

  const narrow = matchMedia("(max-width: 700px)");

  // Moves the legend to a list below the chart on a telephone, where it would leave no room for the
  // plot.
  function withRoom(chart, data, layout) {
    const entries = data.filter((one) => one.showlegend !== false && one.visible !== "legendonly");
    const isBelow = narrow.matches && layout.showlegend !== false && entries.length > 1;
    chart.legend.replaceChildren(...(isBelow ? entries.map(entry) : []));
    return isBelow ? { ...layout, showlegend: false } : layout;
  }

  function entry({ name, marker, line }) {
    const item = document.createElement("li");
    const sign = item.appendChild(document.createElement("i"));
    const symbol = { "line-ns-open": "|", "diamond-open": "◇", "x-thin-open": "×" }[marker?.symbol];
    if (symbol) sign.textContent = symbol;
    else if (line?.dash !== "dash") sign.style.background = line?.color ?? marker?.color;
    if (line?.dash === "dash") sign.style.border = `2px dashed ${line.color}`;
    const plain = name.replaceAll("&lt;", "<").replaceAll("&gt;", ">").replaceAll("&amp;", "&");
    item.append(plain); // as text: names in a figure are escaped for plotly
    return item;
  }

  // Removes labels from a logarithmic axis where they would overlap. The largest size keeps its label.
  function thinned(div, layout) {
    const values = layout.xaxis?.tickvals;
    if (layout.xaxis?.type !== "log" || !values) return layout;
    const [least, most] = [Math.min(...values), Math.max(...values)];
    const hasLegendBeside = !narrow.matches && layout.showlegend !== false;
    const labelWidth = Math.max(44, 8 * most.toLocaleString("en").length);
    const pixels = (div.clientWidth - (hasLegendBeside ? 320 : 90)) / Math.log(most / least);
    const tickvals = [];
    for (const value of [...values].sort((one, other) => other - one)) {
      if (!tickvals.length || Math.log(tickvals[0] / value) * pixels > labelWidth) tickvals.unshift(value);
    }
    return { ...layout, xaxis: { ...layout.xaxis, tickvals } };
  }

  const charts = [...document.querySelectorAll("script[data-of]")].map((source) => ({
    div: document.getElementById(source.dataset.of),
    figure: JSON.parse(source.textContent),
  }));
  for (const chart of charts) {
    chart.legend = document.createElement("ul");
    chart.legend.className = "legend";
    chart.div.after(chart.legend);
  }

  // Gives each cell of a heat map the name of its category, which is shown under the pointer.
  function named({ data, names }) {
    if (!names) return;
    const [rows, columns] = data[0].z.shape.split(",").map(Number);
    const codes = atob(data[0].z.bdata);
    data[0].text = Array.from({ length: rows }, (_, row) =>
      Array.from({ length: columns }, (_, column) => names[codes.charCodeAt(row * columns + column)]),
    );
  }

  function draw() {
    const style = getComputedStyle(document.documentElement);
    for (const chart of charts) {
      const { div, figure } = chart;
      const { data, layout } = coloured(figure, style);
      const tools = narrow.matches ? { displayModeBar: false } : {}; // the buttons would cover the chart's head
      const fitting = thinned(div, withRoom(chart, data, layout));
      Plotly.react(div, data, fitting, { ...config, ...tools, ...figure.config });
    }
  }

  // Draws the charts for paper, which is narrower than a window, and white also in dark mode.
  function print(isBegun) {
    document.documentElement.classList.toggle("printed", isBegun);
    draw();
  }

  for (const { figure } of charts) named(figure);
  draw();
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", draw);
  narrow.addEventListener("change", draw);
  // A chart has no width while its section is closed.
  for (const section of document.querySelectorAll("details.section")) {
    section.addEventListener("toggle", () => dispatchEvent(new Event("resize")));
  }
  addEventListener("beforeprint", () => print(true));
  addEventListener("afterprint", () => print(false));
})();
