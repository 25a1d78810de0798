"use strict";
// Renders the node's server-sent events.
(() => {
  const SVG = "http://www.w3.org/2000/svg";
  const COLORS = ["--one", "--two", "--three", "--four", "--five", "--six"].map((name) => `var(${name})`);
  // Lines differ in dash pattern as well as in color.
  const DASHES = ["", "6 3", "2 2", "8 3 2 3"];
  const SAMPLE_COUNT = 150;
  const [WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM] = [480, 170, 52, 8, 10, 22];
  const SIGNS = { ok: "✔", degraded: "▲", down: "✖" };
  const STATES = { alive: "var(--ok)", suspect: "var(--warn)", joining: "var(--one)", dead: "var(--bad)", left: "var(--quiet)" };

  const find = (id) => document.getElementById(id);
  const element = (name, text, attributes = {}) => {
    const made = document.createElement(name);
    if (text !== undefined && text !== null) made.textContent = text;
    for (const key in attributes) made.setAttribute(key, attributes[key]);
    return made;
  };
  const shape = (name, attributes, text) => {
    const made = document.createElementNS(SVG, name);
    for (const key in attributes) made.setAttribute(key, attributes[key]);
    if (text !== undefined) made.textContent = text;
    return made;
  };

  const digits = (value) => (value >= 100 ? value.toFixed(0) : Number(value.toFixed(value >= 10 ? 1 : 2)).toString());
  const count = (value) => {
    for (const [unit, suffix] of [[1e9, " G"], [1e6, " M"], [1e4, " k"]]) if (value >= unit) return digits(value / (suffix === " k" ? 1e3 : unit)) + suffix;
    return digits(value);
  };
  const bytes = (value) => {
    let [size, unit] = [value, 0];
    while (size >= 1024 && unit < 5) [size, unit] = [size / 1024, unit + 1];
    return `${digits(size)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][unit]}`;
  };
  const time = (micros) => (micros >= 1e6 ? `${digits(micros / 1e6)} s` : micros >= 1e3 ? `${digits(micros / 1e3)} ms` : `${digits(micros)} µs`);
  const span = (seconds) => {
    for (const [unit, name] of [[86400, "d"], [3600, "h"], [60, "min"]]) if (seconds >= 2 * unit) return `${Math.floor(seconds / unit)} ${name}`;
    return `${seconds} s`;
  };
  const percent = (part) => `${digits(part * 100)} %`;
  const clock = (millis) => new Date(millis).toLocaleTimeString();

  // A line chart of the samples. The pointer or the arrow keys select a sample.
  const chart = (id, title, show, series, isLogarithmic) => {
    const figure = find(id);
    const svg = shape("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, tabindex: 0, role: "img" });
    const key = element("ul", undefined, { class: "key" });
    figure.append(element("figcaption", title), svg, key);
    let [samples, at] = [[], null];

    const draw = () => {
      const lines = series(samples);
      const values = lines.flatMap((line) => line.values).filter((value) => value !== null);
      // Round the axis limits to 1, 2 or 5 times a power of ten, or to a power of ten on a log scale.
      const highest = Math.max(...values, isLogarithmic ? 10 : 0) || 1;
      const power = 10 ** Math.floor(Math.log10(highest));
      const most = isLogarithmic ? 10 ** Math.ceil(Math.log10(highest)) : [1, 2, 5, 10].find((it) => it * power >= highest) * power;
      const least = isLogarithmic ? 10 ** Math.floor(Math.log10(Math.max(Math.min(...values, most / 10), 1))) : 0;
      const scale = isLogarithmic ? Math.log10 : (value) => value;
      const x = (index) => LEFT + ((index + SAMPLE_COUNT - samples.length) / (SAMPLE_COUNT - 1)) * (WIDTH - LEFT - RIGHT);
      const y = (value) => HEIGHT - BOTTOM - ((scale(Math.max(value, least)) - scale(least)) / (scale(most) - scale(least) || 1)) * (HEIGHT - TOP - BOTTOM);
      svg.replaceChildren();
      const marks = [least, most / 2, most];
      if (isLogarithmic) {
        marks.length = 0;
        for (let value = least; value <= most * 1.01; value *= 10) marks.push(value);
      }
      for (const value of marks) {
        svg.append(shape("line", { class: "grid", x1: LEFT, x2: WIDTH - RIGHT, y1: y(value), y2: y(value) }));
        svg.append(shape("text", { x: LEFT - 6, y: y(value) + 4, "text-anchor": "end" }, show(value)));
      }
      svg.append(shape("text", { x: LEFT, y: HEIGHT - 6 }, "5 min ago"), shape("text", { x: WIDTH - RIGHT, y: HEIGHT - 6, "text-anchor": "end" }, "now"));
      const shown = at === null ? samples.length - 1 : at;
      if (at !== null) svg.append(shape("line", { class: "at", x1: x(at), x2: x(at), y1: TOP, y2: HEIGHT - BOTTOM }));
      key.replaceChildren();
      lines.forEach((line, number) => {
        const style = { fill: "none", stroke: COLORS[number % COLORS.length], "stroke-width": 2, "stroke-dasharray": DASHES[number % DASHES.length] };
        let path = "";
        line.values.forEach((value, index) => {
          if (value !== null) path += `${index > 0 && line.values[index - 1] !== null ? "L" : "M"}${x(index).toFixed(1)} ${y(value).toFixed(1)}`;
        });
        svg.append(shape("path", { d: path, ...style }));
        const sign = shape("svg", { viewBox: "0 0 26 10", "aria-hidden": true });
        sign.append(shape("path", { d: "M0 6H26", ...style }));
        const item = element("li");
        const value = line.values[shown];
        item.append(sign, ` ${line.name} ${value === null || value === undefined ? "–" : show(value)}`);
        key.append(item);
      });
      if (at !== null && samples[at]) key.append(element("li", `at ${clock(samples[at].at)}`));
      svg.setAttribute("aria-label", `${title}: ${key.textContent}`);
    };
    const move = (index) => {
      at = index === null || samples.length === 0 ? null : Math.min(Math.max(index, 0), samples.length - 1);
      draw();
    };
    svg.addEventListener("pointermove", (event) => {
      const box = svg.getBoundingClientRect();
      const part = (((event.clientX - box.left) / box.width) * WIDTH - LEFT) / (WIDTH - LEFT - RIGHT);
      move(Math.round(part * (SAMPLE_COUNT - 1)) - (SAMPLE_COUNT - samples.length));
    });
    svg.addEventListener("pointerleave", () => move(null));
    svg.addEventListener("blur", () => move(null));
    svg.addEventListener("keydown", (event) => {
      const step = { ArrowLeft: -1, ArrowRight: 1, PageUp: -15, PageDown: 15 }[event.key];
      if (event.key === "Escape") return move(null);
      if (step === undefined) return;
      event.preventDefault();
      move((at === null ? samples.length : at) + step);
    });
    return (new_samples) => {
      samples = new_samples;
      draw();
    };
  };

  const line = (name, value) => (samples) => ({ name, values: samples.map(value) });
  const all = (...lines) => (samples) => lines.map((it) => it(samples));
  const quantiles = (family) => all(...["p50", "p99", "p99.9"].map((name, index) => line(name, (it) => it.latencies[family] && it.latencies[family][index])));
  const cores = (samples) => (samples.length === 0 ? [] : samples[samples.length - 1].busy.slice(0, 6).map((_, core) => ({ name: `core ${core}`, values: samples.map((it) => it.busy[core] ?? null) })));
  const charts = [
    chart("rate", "Requests per second", count, all(line("reads", (it) => it.rates[0]), line("writes", (it) => it.rates[1]), line("other", (it) => it.rates[2]))),
    chart("reads", "Read latency (log scale)", time, quantiles(0), true),
    chart("writes", "Write latency (log scale)", time, quantiles(1), true),
    chart("load", "Core utilization", percent, cores),
  ];

  // `#` marks a numeric column, `*` one whose text may wrap, and `~` one that is hidden on small screens.
  const table = (id, heads, rows, empty) => {
    const head = element("tr");
    const kind = (name) => `${name.includes("#") ? "number" : ""} ${name.includes("*") ? "text" : ""} ${name.includes("~") ? "far" : ""}`;
    for (const name of heads) head.append(element("th", name.replace(/[#*~]/g, ""), { scope: "col", class: kind(name) }));
    const body = rows.map((row) => {
      const line = element("tr");
      row.forEach((cell, at) => {
        const place = element("td", cell instanceof Node ? undefined : cell, { class: kind(heads[at]) });
        if (cell instanceof Node) place.append(cell);
        line.append(place);
      });
      return line;
    });
    find(id).replaceChildren(...(rows.length > 0 ? [head, ...body] : [element("caption", empty)]));
  };

  const boxes = (id, rows) => {
    find(id).replaceChildren(...rows.map(([name, value, more]) => {
      const [box, shown] = [element("div"), element("dd", `${value} `)];
      if (more) shown.append(element("small", more));
      box.append(element("dt", name), shown);
      return box;
    }));
  };
  const totals = (all) => {
    find("totals").hidden = all === null;
    if (all === null) return;
    const slowest = (at) => (all.p99_us[at] > 0 ? time(all.p99_us[at]) : "–");
    const rows = [
      ["Requests/s", count(all.commands_per_second)],
      ["p99 read latency", slowest(0), "slowest member"],
      ["p99 write latency", slowest(1), "slowest member"],
    ];
    if (all.replicas) rows.push(["Replicas per key", String(all.replicas[0]), `of ${all.replicas[1]}`]);
    if (all.free_bytes !== null) rows.push(["Free disk", bytes(all.free_bytes), "fullest member"]);
    boxes("all", rows);
  };
  const showStats = (overview, last) => {
    find("own").textContent = overview.node ? `This node: ${overview.node}` : "This node";
    const slowest = (family) => (last && last.latencies[family] ? time(last.latencies[family][1]) : "–");
    const rows = [
      ["Requests/s", count(overview.commands_per_second)],
      ["p99 read latency", slowest(0)],
      ["p99 write latency", slowest(1)],
      ["Keys", count(overview.live_keys)],
      ["Clients", count(overview.clients)],
      ["Memory", bytes(overview.memory_bytes), overview.memory_limit ? `record limit: ${bytes(overview.memory_limit)}` : ""],
      ["Busy cores", digits(overview.busy_cores), `of ${overview.cores}`],
    ];
    if (overview.disk_bytes !== null) rows.push(["Disk", bytes(overview.disk_bytes), `${bytes(overview.disk_live_bytes)} in use`]);
    boxes("stats", rows);
  };

  const past = (name, samples) => {
    const strip = shape("svg", { class: "past", viewBox: `0 0 ${SAMPLE_COUNT} 10`, preserveAspectRatio: "none", role: "img", "aria-label": "state over the last five minutes" });
    samples.forEach((sample, index) => {
      const known = sample.members.find((it) => it[0] === name);
      const height = known && known[1] === "alive" ? 6 : 10;
      if (known) strip.append(shape("rect", { x: index + SAMPLE_COUNT - samples.length, y: 10 - height, width: 1.1, height, fill: STATES[known[1]] }));
    });
    return strip;
  };

  const cluster = (overview, samples) => {
    find("cluster").hidden = overview.members.length === 0;
    const changes = [];
    if (overview.migrating_slots > 0) changes.push(`${overview.migrating_slots} of 16384 slots are migrating to other members.`);
    for (const name of overview.leaving) changes.push(`${name} is leaving.`);
    if (overview.recovering_ranges > 0) changes.push(`${overview.recovering_ranges} ranges of this node's replicas may be missing writes and are being recovered.`);
    find("changes").textContent = changes.join(" ");
    const color = new Map(overview.members.filter((it) => it.node > 0).map((it, index) => [it.node, COLORS[index % COLORS.length]]));
    const sync = new Map(overview.anti_entropy.map((it) => [it.id, it.sync]));
    table("members", ["Member", "State", "Last five minutes", "~Keys", "~#Clock skew", "Replica sync", "~Address", "~Zone"], overview.members.map((it) => {
      const name = element("span", `${it.id}${it.is_self ? " (this node)" : ""}`);
      const mark = shape("svg", { viewBox: "0 0 10 10", width: 10, height: 10, "aria-hidden": true });
      mark.append(shape("rect", { width: 10, height: 10, fill: color.get(it.node) ?? "none" }));
      name.prepend(mark, " ");
      const condition = it.is_draining ? "draining" : it.state;
      const state = it.unreachable_seconds === null || it.state === "alive" ? condition : `${it.state} for ${span(it.unreachable_seconds)}`;
      return [name, state, past(it.id, samples), percent(it.share), it.clock_skew_ms === null ? "–" : `${it.clock_skew_ms} ms`, sync.get(it.id) ?? "–", it.address, it.zone || "–"];
    }), "No members are known yet.");
    // The share of all keys that each zone replicates, broken down by member.
    const zones = new Map();
    for (const it of overview.members.filter((it) => it.node > 0)) zones.set(it.zone, [...(zones.get(it.zone) ?? []), it]);
    const widest = Math.max(1, ...[...zones.values()].map((all) => all.reduce((sum, it) => sum + it.share, 0)));
    find("zones").replaceChildren(...[...zones].map(([zone, all]) => {
      const [row, bar] = [element("div", undefined, { class: "zone" }), shape("svg", { viewBox: "0 0 100 10", preserveAspectRatio: "none", role: "img" })];
      let at = 0;
      for (const it of all) {
        const width = (it.share / widest) * 100;
        bar.append(shape("rect", { x: at, y: 0, width: Math.max(width - 0.3, 0), height: 10, fill: color.get(it.node) ?? "none" }));
        at += width;
      }
      bar.setAttribute("aria-label", all.map((it) => `${it.id} ${percent(it.share)}`).join(", "));
      row.append(element("span", zone || "no zone"), bar);
      return row;
    }));
  };

  const usage = (overview) => {
    // A standalone node has no leaders or members, which are in the last column.
    const trim = (row) => (overview.cluster === null ? row.slice(0, -1) : row);
    const known = (value, show) => (value === null ? "–" : show(value));
    table("databases", trim(["Database", "#Keys", "#Size", "#Requests/s", "Leader"]), overview.databases.map((it) =>
      trim([it.database, known(it.keys, count), known(it.bytes, bytes), count(it.commands_per_second), it.leader ?? (it.database === 0 ? "per slot" : "–")])), "");
    find("blocked").textContent = `Blocked clients: ${overview.blocked_clients}`;
    table("awaited", trim(["Database", "*Waiting for key", "#Clients", "~Connected to"]), overview.awaited_keys.map((it) =>
      trim([it.database, it.key, count(it.clients), it.members.join(", ")])), "No client waits in a blocking command.");
  };
  const request = (words) => (words[0] === "EXEC" && words.length > 1 ? `EXEC: ${words.slice(1).join("; ")}` : words.join(" "));

  let samples = [];
  const show = (event) => {
    const { overview } = event;
    samples = samples.concat(event.samples).slice(-SAMPLE_COUNT);
    const verdict = find("verdict");
    verdict.className = overview.verdict;
    verdict.querySelector(".sign").textContent = SIGNS[overview.verdict];
    const words = { ok: "Healthy", degraded: "Degraded", down: "Down" };
    verdict.querySelector("h1").textContent = words[overview.verdict];
    find("reasons").textContent = overview.reasons.join("; ");
    find("node").textContent = `${overview.node || "standalone node"}${overview.cluster ? ` of ${overview.cluster}` : ""} · GridKV ${overview.version} · up ${span(overview.uptime_seconds)}`;
    document.title = `${SIGNS[overview.verdict]} ${overview.node || "GridKV"}`;
    totals(overview.cluster_totals);
    showStats(overview, samples[samples.length - 1]);
    usage(overview);
    charts.forEach((draw) => draw(samples));
    cluster(overview, samples);
    table("events", ["Time", "*Event"], overview.events.slice(0, 15).map((it) => [new Date(it.at).toLocaleString(), element("span", it.text, { class: it.is_alarming ? "alarming" : "" })]), "No events since startup.");
    table("hot", ["Database", "*Key", "#Requests/s"], event.hot.map(([database, key, rate]) => [database, key, count(rate)]), "No recent requests.");
    table("big", ["Database", "*Key", "#Size"], event.big.map(([database, key, size]) => [database, key, bytes(size)]), "No key of 1 KiB or more is known.");
    table("slow", ["~Time", "#Duration", "Database", "*Request", "~Client"], event.slow.map((it) => [clock(it.at), time(it.micros), it.database, request(it.words), it.client]), "None.");
    find("config").textContent = event.config;
  };

  let heard = null;
  const source = new EventSource("live");
  source.onmessage = (message) => {
    heard = Date.now();
    find("lost").hidden = true;
    show(JSON.parse(message.data));
  };
  source.onerror = () => {
    find("lost").hidden = false;
    find("lost").textContent = heard ? `The node has been unreachable since ${clock(heard)}. The data below is from that time.` : "The node is unreachable.";
  };
})();
