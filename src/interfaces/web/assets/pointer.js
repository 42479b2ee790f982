// Shows the point of a chart that is nearest to the pointer, and writes times in the browser's zone.
const localTime = (() => {
  const zone = new Intl.DateTimeFormat(undefined, { timeZoneName: "short" });
  return (ms) => {
    const at = new Date(ms), digits = new Date(ms - at.getTimezoneOffset() * 60000).toJSON();
    if (!digits) return "an unknown time";
    return `${digits.slice(0, 10)} ${digits.slice(11, 19)} ${zone.formatToParts(at).find((part) => part.type === "timeZoneName").value}`;
  };
})();

const pointer = (() => {
  const ACROSS = {
    clock: localTime,
    steps: (step) => `step ${step.toLocaleString("en").replaceAll(",", "\u202f")}`,
    elapsed: (ms) => `after ${ms < 120e3 ? `${(ms / 1e3).toFixed(1)} s` : ms < 7200e3 ? `${(ms / 60e3).toFixed(1)} min` : `${(ms / 3600e3).toFixed(1)} h`}`,
  };
  let position = null;

  function digits(value) {
    const shown = Number.isInteger(value) && Math.abs(value) < 1e9 ? value : Number(value.toPrecision(6));
    return shown && Math.abs(shown) < 1e-4 ? shown.toExponential() : shown;
  }
  function nearest(svg, { x, y }) {
    const box = svg.getBoundingClientRect();
    let best = null;
    for (const line of svg.querySelectorAll("[data-values]")) {
      // A line repeats its first point.
      [...line.points].slice(1).forEach((point, n) => {
        const [left, top] = [box.left + (point.x / 1000) * box.width, box.top + (point.y / 100) * box.height];
        // Moving sideways walks along a curve, and the height chooses among curves.
        const distance = Math.abs(left - x) + Math.abs(top - y) / 4;
        if (!best || distance < best.distance) best = { distance, line, n, left, top };
      });
    }
    return best;
  }
  function update() {
    const tip = document.querySelector("#tip");
    if (!tip) return;
    const svg = position && document.elementFromPoint(position.x, position.y)?.closest(".plot svg");
    const found = svg && nearest(svg, position);
    tip.hidden = !found;
    if (!found) return;
    const { name, values } = found.line.dataset, [at, value, smoothed] = values.split(" ")[found.n].split(":").map(Number);
    const label = tip.firstChild, amount = `${digits(value)} ${svg.dataset.unit}`.trim();
    const lines = [` · ${ACROSS[svg.dataset.across](at)}`, smoothed !== undefined && `smoothed: ${digits(smoothed)}`, name];
    label.replaceChildren(Object.assign(document.createElement("b"), { textContent: amount }), lines.filter(Boolean).join("\n"));
    Object.assign(tip.style, { left: `${found.left}px`, top: `${found.top}px` });
    const left = Math.max(4, Math.min(found.left - label.offsetWidth / 2, document.documentElement.clientWidth - label.offsetWidth - 4));
    label.style.left = `${left - found.left}px`;
  }
  for (const kind of ["pointermove", "pointerdown"]) document.addEventListener(kind, (e) => { position = { x: e.clientX, y: e.clientY }; update(); });
  document.documentElement.addEventListener("mouseleave", () => { position = null; update(); });
  addEventListener("scroll", update);
  return { update };
})();
