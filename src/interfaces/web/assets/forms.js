// Submits a job file, tries a service, and acts on the selected jobs. What the peer answers is only ever shown as text.
const forms = (() => {
  const $ = (s, root = document) => root.querySelector(s);
  const $$ = (s, root = document) => [...root.querySelectorAll(s)];
  function element(name, className, ...children) {
    const made = Object.assign(document.createElement(name), { className });
    made.append(...children);
    return made;
  }
  const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? "" : ".");
  const parsed = (text) => { try { return JSON.parse(text); } catch { return null; } };
  // What the page does after a submit, after anything else has changed, and with jobs to compare.
  let on = { submitted() {}, changed() {}, compare() {} };

  // An error of the API as a `heading` with `details` to list, and as one text, the `refusal`.
  function explain({ code, message, hint, details: all = [] }) {
    // The message of such an error only repeats its details.
    const isList = code === "invalid_spec" && all.length > 0, details = all.filter((line) => isList || !message.includes(line));
    const heading = isList ? "The job is not valid:" : [message, code !== "bad_request" && hint].filter(Boolean).map(sentence).join(" ");
    return { heading, details, refusal: `${heading} ${details.join("; ")}`.trim() };
  }
  // Makes an API call. `refusal` says why it failed.
  async function call(method, url, body) {
    const headers = { "X-Starling-Page": "1" };
    if (body) headers["Content-Type"] = "application/json";
    const response = await session.ask(url, { method, headers, body }).catch(() => null);
    const answer = await response?.json().catch(() => null);
    if (response?.ok && answer) return { answer };
    if (!answer?.error) return explain({ message: "The peer did not respond, so the outcome is unknown. Check the current state before you try again." });
    return explain(answer.error);
  }
  const list = (lines) => element("ul", "", ...lines.map((line) => element("li", "", line)));
  const notice = (kind, text, lines = []) => element("div", `notice ${kind}`, text, ...(lines.length > 0 ? [list(lines)] : []));

  // ---- a job file ----
  // Sending the same text again after any failure finds the job if an earlier try made it.
  let unsettled = null;
  async function submitJob(form, isCheck) {
    const spec = form.spec.value;
    if (isCheck) {
      const { answer, heading, details } = await call("POST", "/v1/jobs?dry_run=true", JSON.stringify({ spec }));
      if (heading) return [notice("bad", heading, details)];
      // Room at a cluster is of no use to a job that is refused.
      const clusters = answer.clusters.filter((c) => !answer.refused || !c.fits_ever).slice(0, 10).map((c) => `${c.cluster}: ${c.fits_now ? "can run it now" : c.reasons.join("; ")}`);
      return [notice(answer.refused ? "bad" : answer.clusters.some((c) => c.fits_now) ? "" : "warn", sentence(answer.refused ?? answer.summary), clusters)];
    }
    if (unsettled?.spec !== spec) unsettled = { spec, key: /\bjob_id"?\s*:/.test(spec) ? undefined : `web-${crypto.getRandomValues(new Uint32Array(4)).join("-")}` };
    const { answer, heading, details } = await call("POST", "/v1/jobs", JSON.stringify(unsettled));
    if (heading) return [notice("bad", heading, details)];
    unsettled = null;
    await on.submitted(answer);
    return [notice("", `The job is ${answer.id}.`)];
  }

  // ---- a service ----
  // The text in an answer of OpenAI's form, whole or streamed.
  function completion(body) {
    const parts = parsed(body) ? [parsed(body)] : body.split("\n").filter((line) => line.startsWith("data:")).map((line) => parsed(line.slice(5)));
    return parts.map((part) => part?.choices?.[0]).map((choice) => choice?.message?.content ?? choice?.delta?.content ?? choice?.text ?? "").join("");
  }
  async function tryService(form) {
    const begun = performance.now(), [key, path, body] = ["key", "path", "body"].map((name) => form.elements[name].value.trim());
    const { answer, refusal } = await call("POST", form.dataset.url, JSON.stringify({ key, path, body }));
    if (refusal) return [notice("bad", refusal)];
    const took = `${((performance.now() - begun) / 1000).toFixed(1)} s`, text = completion(answer.body);
    const head = answer.status ? `Status ${answer.status}${answer.cluster ? ` from ${answer.cluster}` : ""} after ${took}.` : "";
    const rest = answer.incomplete ? ` ${answer.status ? "The answer is incomplete" : "There is no answer"}, because ${answer.incomplete}.` : "";
    const shown = (content) => element("pre", "logs", content.split("\n").map((line) => terminal.line(line, {}).text).join("\n"));
    const whole = text ? [shown(text), element("details", "", element("summary", "", "The whole answer"), shown(answer.body))] : answer.body ? [shown(answer.body)] : [];
    return [notice(answer.incomplete || answer.status >= 400 ? "bad" : "", head + rest), ...whole];
  }

  document.addEventListener("submit", async (e) => {
    const form = e.target.closest("form.editor");
    if (!form) return;
    e.preventDefault();
    const output = $("output", form), buttons = $$("button", form);
    for (const button of buttons) button.disabled = true;
    output.replaceChildren(element("p", "soft", "Waiting for the answer…"));
    try {
      output.replaceChildren(...await (form.id === "trial" ? tryService(form) : submitJob(form, e.submitter?.value === "check")));
      output.scrollIntoView({ block: "nearest" });
    } finally { for (const button of buttons) button.disabled = false; }
  });

  // ---- several jobs ----
  const EACH = {
    cancel: {
      verb: "Cancel", risk: "This cannot be undone. A running program gets its stop signal, and is killed after its notice period.",
      async run(id) {
        const { answer, refusal } = await call("POST", `/v1/jobs/${id}/cancel`);
        if (refusal) return { refusal };
        return { result: answer.state === "cancelled" ? "Cancelled." : ["succeeded", "failed"].includes(answer.state) ? `It had already ${answer.state}.` : "It is stopping." };
      },
    },
    delete: {
      verb: "Delete", risk: "This cannot be undone. Their logs, outputs and checkpoints are deleted too. Jobs that are kept or have not ended stay.",
      async run(id) {
        // A large array takes several requests.
        for (let from = 0, deleted = 0, kept = 0; ;) {
          const { answer, refusal } = await call("DELETE", `/v1/jobs/${id}?from=${from}`);
          if (refusal) return { refusal: deleted > 0 ? `${deleted} of its jobs are deleted. ${refusal}` : refusal };
          [from, deleted, kept] = [answer.next, deleted + answer.deleted, kept + answer.kept];
          if (from === undefined) return { result: kept > 0 ? `Deleted, but for ${kept} of its jobs that are kept.` : "Deleted." };
        }
      },
    },
  };
  const boxes = () => $$("tr[data-href] input[type=checkbox]");
  function update() {
    const bar = $("#selection");
    if (!bar) return;
    const all = boxes().length, chosen = boxes().filter((box) => box.checked).length;
    Object.assign($("input", bar), { checked: chosen === all, indeterminate: chosen > 0 && chosen < all });
    $("span", bar).textContent = chosen > 0 ? `${chosen} selected` : "Select all";
    for (const button of $$("button", bar)) button.disabled = chosen === 0;
    const compare = $("[data-compare]", bar), most = Number(compare.dataset.compare);
    Object.assign(compare, { disabled: chosen < 2 || chosen > most, textContent: chosen > most ? `Compare at most ${most}` : "Compare" });
  }
  function askForEach({ verb, risk, run }) {
    // The list goes on changing behind the dialog, so exactly the jobs that it names are changed.
    const jobs = boxes().filter((box) => box.checked).map((box) => ({ box, id: box.value, name: box.getAttribute("aria-label"), outcome: element("div", "soft") }));
    const dialog = $("#several"), [back, go] = $$("button", dialog), count = `${jobs.length} ${jobs.length === 1 ? "job" : "jobs"}`;
    $("h2", dialog).textContent = `${verb} ${count}?`;
    $("p", dialog).textContent = risk;
    $("ul", dialog).replaceChildren(...jobs.map(({ name, outcome }) => element("li", "", name, outcome)));
    Object.assign(go, { textContent: `${verb} ${count}`, hidden: false });
    back.textContent = "Go back";
    go.onclick = async () => {
      [go.hidden, back.textContent, $("p", dialog).textContent] = [true, "Stop here", "Working…"];
      let failed = 0;
      // Closing the dialog leaves the remaining jobs as they are.
      const isShown = () => dialog.open && jobs[0].outcome.isConnected;
      for (const { box, id, outcome } of jobs) {
        if (!isShown()) break;
        const { result, refusal } = await run(id);
        Object.assign(outcome, { textContent: result ?? refusal, className: refusal ? "late" : "soft" });
        if (refusal) failed += 1; else box.checked = false;
      }
      update();
      on.changed();
      if (!isShown()) return;
      $("h2", dialog).textContent = failed > 0 ? `This did not work for ${failed} of ${count}` : "Done";
      [back.textContent, $("p", dialog).textContent] = ["Close", ""];
      back.focus();
    };
    dialog.showModal();
  }
  document.addEventListener("change", (e) => {
    if (e.target.closest("#selection")) for (const box of boxes()) box.checked = e.target.checked;
    update();
  });
  document.addEventListener("click", (e) => {
    const each = e.target.closest("button[data-each]")?.dataset.each;
    if (each) askForEach(EACH[each]);
    if (e.target.closest("button[data-compare]")) on.compare(boxes().filter((box) => box.checked).map((box) => box.value));
  });

  return { call, explain, update, start(handlers) { on = handlers; } };
})();
