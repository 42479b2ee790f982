// Follows links without reloading, keeps what is shown up to date, and asks before it acts. It is served after the other scripts.
(() => {
  const $ = (s, root = document) => root.querySelector(s);
  const $$ = (s, root = document) => [...root.querySelectorAll(s)];
  const { ask } = session;
  let shownAt = performance.now();
  let generation = 0;

  // ---- ages ----
  function brief(ms) {
    const s = Math.floor(ms / 1000);
    if (s < 120) return `${s} s`;
    if (s < 7200) return `${Math.floor(s / 60)} min`;
    if (s < 172800) return `${Math.floor(s / 3600)} h`;
    return `${Math.floor(s / 86400)} d`;
  }
  function ages() {
    const since = performance.now() - shownAt;
    for (const e of $$("[data-age]")) {
      const ms = Number(e.dataset.age) + since;
      const full = e.dataset.plain !== undefined ? brief(ms) : ms < 1000 ? "just now" : `${brief(ms)} ago`;
      if (e.textContent !== full) e.textContent = full;
    }
  }

  function localize(root) {
    for (const e of $$("time[datetime]", root)) e.textContent = localTime(Date.parse(e.getAttribute("datetime").replace(" ", "T")));
  }

  // ---- showing ----
  function morph(old, fresh) {
    if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName || (old.dataset?.key ?? "") !== (fresh.dataset?.key ?? "")) {
      old.replaceWith(fresh);
      return;
    }
    if (old.nodeType !== Node.ELEMENT_NODE) {
      if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
      return;
    }
    if (old.nodeName === "DETAILS") fresh.open = old.open;
    for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    if (old.dataset.keep !== undefined) return;
    if (old === document.activeElement && ["INPUT", "SELECT"].includes(old.nodeName)) return;
    const keyed = new Map([...old.children].filter((c) => c.dataset.key).map((c) => [c.dataset.key, c]));
    let at = old.firstChild;
    for (const want of [...fresh.childNodes]) {
      const known = want.dataset?.key ? keyed.get(want.dataset.key) : undefined;
      if (known && known !== at) { old.insertBefore(known, at); at = known; }
      if (!at) { old.appendChild(want); continue; }
      const next = at.nextSibling;
      if (want.dataset?.key && !known) { old.insertBefore(want, at); continue; }
      morph(at, want);
      at = next;
    }
    while (at) { const next = at.nextSibling; at.remove(); at = next; }
  }

  // What a person asked for comes before what asks again by itself: that never takes its place.
  let asked = 0;
  async function load(url, { push = false, quiet = false, stay = false } = {}) {
    if (quiet && asked > 0) return;
    // What was typed into a view that is left must not bring it back.
    if (!quiet) clearTimeout(typing);
    if (!quiet) asked += 1;
    try { await show(url, push, quiet, stay); } finally { if (!quiet) asked -= 1; }
  }
  async function show(url, push, quiet, stay) {
    const mine = ++generation;
    let response;
    try {
      response = await ask(url, { headers: { Accept: "text/html" } });
    } catch (error) {
      live("off", "disconnected");
      if (!quiet && error.name !== "NotAllowedError") complain("This peer is not responding. You can use the web UI of any other peer instead.");
      return;
    }
    if (mine !== generation) return;
    if (!response.headers.get("Content-Type")?.startsWith("text/html")) {
      const why = await session.reason(response);
      // A view that the user may not see, or no longer may, gives way to the first page.
      if (response.status === 403 && !push && url !== "/") { history.replaceState(null, "", "/"); await load("/"); }
      complain(why);
      return;
    }
    const text = await response.text();
    const fresh = new DOMParser().parseFromString(text, "text/html");
    if (fresh.body.dataset.shell !== undefined) { if (!session.onSignInPage()) location.reload(); return; }
    if (mine !== generation) return;
    if (push) history.pushState(null, "", url);
    localize(fresh);
    document.title = fresh.title;
    if (document.body.dataset.shell !== undefined) {
      delete document.body.dataset.shell;
      document.body.replaceChildren(...fresh.body.childNodes);
      follow();
    } else {
      morph($(".top nav"), $(".top nav", fresh));
      morph($("#me"), $("#me", fresh));
      const main = $("main"), next = $("main", fresh);
      if ((push && !stay) || main.dataset.view !== next.dataset.view) main.replaceWith(next); else morph(main, next);
    }
    $("#signout").hidden = !session.hasToken();
    shownAt = performance.now();
    ages();
    logViewer.update();
    forms.update();
    inline();
    if (push && !stay) { scrollTo(0, 0); $("main")?.focus({ preventScroll: true }); }
    pointer.update();
  }

  // A part that is costly to make and never changes is fetched once, from a view of its own.
  const inlined = new WeakSet();
  async function inline() {
    for (const e of $$("[data-inline]").filter((e) => !inlined.has(e))) {
      inlined.add(e);
      const text = await ask(e.dataset.inline, { headers: { Accept: "text/html" } }).then((response) => response.text()).catch(() => "");
      const view = new DOMParser().parseFromString(text, "text/html"), part = $("[data-part]", view);
      // After a failure, the link to that view stays.
      if (part) e.replaceChildren(...part.childNodes); else e.prepend($(".says", view) ?? "");
    }
  }

  // One refresh runs at a time, and a view that is slow to make is fetched less often.
  let refreshing = false, outdated = false;
  const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
  async function refresh() {
    outdated = true;
    if (refreshing) return;
    refreshing = true;
    while (outdated) {
      await sleep(120);
      outdated = false;
      const begun = performance.now();
      await load(location.pathname + location.search, { quiet: true }).catch(() => live("off", "disconnected"));
      await sleep(Math.min(3 * (performance.now() - begun), 4000));
    }
    refreshing = false;
  }

  function complain(text) {
    if (session.onSignInPage()) session.showForm({ text }); else toast(text, true);
  }

  // ---- live ----
  function live(state, text) {
    const e = $("#live");
    if (e) { e.dataset.state = state; e.textContent = text; }
  }
  async function* lines(response) {
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      rest += value;
      const parts = rest.split("\n");
      rest = parts.pop();
      yield* parts;
    }
  }
  // Hidden tabs give their connections up.
  let following = false, listening = null;
  document.addEventListener("visibilitychange", () => { if (document.hidden) listening?.abort(); logViewer.update(); });
  // A form that is being filled in, or a view that is costly to make, stays as it is.
  const catchUp = () => { if (!$("[data-still]")) refresh(); };
  async function listen() {
    const response = await ask("/page/live", { signal: listening.signal });
    if (!response.ok) return false;
    live("on", "live");
    catchUp();
    try {
      for await (const line of lines(response)) {
        if (!line.startsWith("data:")) continue;
        const topics = JSON.parse(line.slice(5)).topics;
        const wants = ($("main")?.dataset.live ?? "").split(" ");
        if (topics.some((t) => wants.includes(t))) catchUp();
      }
    } catch { /* it has ended */ }
    live("off", "disconnected");
    return true;
  }
  // What a tab does while another one listens.
  async function poll() {
    if (!(await ask("/v1/whoami", { signal: listening.signal })).ok) return false;
    live("on", "live");
    if ($("main")?.dataset.live) catchUp();
    await sleep(1500);
    return true;
  }
  async function follow() {
    if (following) return;
    following = true;
    for (let pause = 500; ;) {
      while (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
      listening = new AbortController();
      const hasWorked = await streams.withSlot("live", (hasSlot) => (hasSlot ? listen() : poll())).catch(() => false);
      if (!hasWorked) live("off", "disconnected");
      await sleep(pause = hasWorked ? 500 : Math.min(pause * 2, 8000));
    }
  }

  // ---- acting ----
  function toast(text, bad = false) {
    const e = $("#toast");
    if (!e) return;
    e.className = bad ? "bad" : "";
    e.textContent = text;
    clearTimeout(toast.timer);
    toast.timer = setTimeout(() => { e.textContent = ""; }, bad ? 12000 : 5000);
  }
  function field({ name, label, choices, value, pattern, hint = "", required = false, secret = false }) {
    // A password field would drop the line breaks of a private key.
    const input = Object.assign(document.createElement(choices ? "select" : secret ? "textarea" : "input"), { name, required });
    if (choices) input.append(...choices.map((choice) => new Option(choice, choice, false, choice === value)));
    else Object.assign(input, { value: value ?? "", placeholder: hint, autocomplete: "off", spellcheck: false }, secret ? { className: "secret" } : { maxLength: 4096 });
    if (pattern) input.pattern = pattern;
    const row = document.createElement("label");
    row.append(label, input);
    return row;
  }
  const closed = (dialog) => new Promise((resolve) => {
    dialog.returnValue = "";
    dialog.showModal();
    dialog.addEventListener("close", () => resolve(dialog.returnValue), { once: true });
  });
  // Adds what was entered to the request: to its address where that has `{name}`, and else to its body.
  // An empty field is left out, unless it is a list. `within` is the path of the mapping that takes a number, or a NAME=VALUE `pair`.
  function filled(action, fields) {
    let [method, url] = action.act.split(" ");
    const all = JSON.parse(action.body ?? "{}");
    for (const { name, list, secret, within, pair } of fields) {
      const { value } = $(`#ask-fields [name=${name}]`), text = secret ? value.replace(/\n$/, "") : value.trim();
      if (url.includes(`{${name}}`)) url = url.replace(`{${name}}`, encodeURIComponent(text));
      else if (list) all[name] = text.split(/[\s,]+/).filter(Boolean);
      else if (text && within) {
        const mapping = within.reduce((outer, key) => (outer[key] ??= {}), all), at = text.indexOf("=");
        if (pair) mapping[text.slice(0, at)] = text.slice(at + 1);
        else mapping[name] = Number.isFinite(Number(text)) ? Number(text) : text;
      } else if (text) all[name] = text;
    }
    return [method, url, fields.length > 0 ? JSON.stringify(all) : action.body];
  }
  let newestAction = null;
  async function act(button) {
    // A refresh may give the button another meaning while the dialog is open.
    const action = { ...button.dataset }, fields = JSON.parse(action.fields ?? "[]");
    newestAction = action;
    $("#ask-title").textContent = action.ask;
    $("#ask-text").textContent = action.risk ?? "";
    $("#ask-error").textContent = "";
    $("#ask-fields").replaceChildren(...fields.map(field));
    $("#ask-go").textContent = action.verb ?? button.textContent.replace("…", "");
    $("#ask-go").classList.toggle("danger", button.classList.contains("danger"));
    while ((await closed($("#ask"))) === "go") {
      const refusal = await send(action, filled(action, fields));
      refresh();
      if (!refusal) break;
      // The dialog opens again for a correction, unless another action has taken it since.
      if (fields.length === 0 || newestAction !== action) { toast(refusal, true); break; }
      $("#ask-error").textContent = refusal;
    }
    // A secret's value does not stay in the page.
    if (newestAction === action) $("#ask-fields").replaceChildren();
  }
  // Returns why the action failed, if it did.
  async function send(action, request) {
    toast("Working…");
    const { answer, refusal } = await forms.call(...request);
    toast("");
    if (refusal) return refusal;
    if (action.goto) await load(action.goto + (answer.id ?? ""), { push: true });
    const kind = action.shows ?? "token";
    if (answer[kind]) {
      if (kind === "key" && $("#trial")) $("#trial").elements.key.value = answer.key;
      $("#issued-title").textContent = `Copy the ${kind} now`;
      $("#issued code").textContent = answer[kind];
      await closed($("#issued"));
      $("#issued code").textContent = "";
    } else toast([action.done ?? "Done.", ...(answer.warnings ?? [])].join(" "));
    return "";
  }

  // A plain link cannot carry the token, so the file is fetched first and then handed to the browser.
  const DOWNLOAD_GIB_MAX = 2;
  async function download(link) {
    const name = link.download;
    let why = "failed";
    toast(`Downloading ${name}…`);
    try {
      const response = await ask(link.getAttribute("href"));
      if (!response.ok) {
        const answer = await response.json().catch(() => null);
        toast(answer?.error ? forms.explain(answer.error).refusal : `status ${response.status}`, true);
        return;
      }
      const total = Number(response.headers.get("Content-Length"));
      let done = 0;
      const count = new TransformStream({ transform(chunk, out) {
        done += chunk.length;
        if (Math.max(done, total) > DOWNLOAD_GIB_MAX * 2 ** 30) { why = `is larger than ${DOWNLOAD_GIB_MAX} GiB`; throw new RangeError(why); }
        toast(`Downloading ${name}: ${total ? `${Math.floor((100 * done) / total)} %` : `${Math.floor(done / 2 ** 20)} MiB`}`);
        out.enqueue(chunk);
      } });
      const blob = await new Response(response.body.pipeThrough(count), { headers: { "Content-Type": "application/octet-stream" } }).blob();
      const save = Object.assign(document.createElement("a"), { href: URL.createObjectURL(blob), download: name });
      save.click();
      setTimeout(() => URL.revokeObjectURL(save.href), 60000);
      toast(`Downloaded ${name}.`);
    } catch { toast(`The download of ${name} ${why}. Use starling get for outputs, and starling logs for logs.`, true); }
  }

  // ---- listening ----
  document.addEventListener("click", (e) => {
    const button = e.target.closest("button[data-act]");
    if (button) { act(button); return; }
    if (e.target.closest("#ask button[value=no]")) { $("#ask").close(); return; }
    if (e.target.closest("#theme")) { theme(true); return; }
    if (e.target.closest("#signout")) { session.signOut(); return; }
    const file = e.target.closest("a[download]");
    if (file) { if (session.hasToken()) { e.preventDefault(); download(file); } return; }
    // A click that just misses a checkbox must not leave the list.
    const row = e.target.closest("td:has(input)") ? null : e.target.closest("tr[data-href]");
    const link = e.target.closest("a[href]");
    const href = link?.getAttribute("href") ?? (row && !getSelection().toString() ? row.dataset.href : null);
    if (!href || !/^[/?]/.test(href) || e.ctrlKey || e.metaKey || e.shiftKey || e.button !== 0) return;
    e.preventDefault();
    load(href, { push: true, stay: link?.dataset.stay !== undefined });
  });
  document.addEventListener("submit", (e) => {
    const form = e.target.closest("form.find");
    if (!form) return;
    e.preventDefault();
    clearTimeout(typing);
    find(form);
  });
  let typing = 0;
  function find(form) {
    const query = new URLSearchParams([...new FormData(form)].filter(([, v]) => v !== ""));
    const url = `${form.getAttribute("action")}?${query}`;
    history.replaceState(null, "", url);
    load(url, { quiet: true });
  }
  document.addEventListener("input", (e) => {
    const form = e.target.closest("form.find");
    // A costly search waits for the Enter key.
    if (!form || ("enter" in form.dataset && e.target.type === "search" && e.target.value)) return;
    clearTimeout(typing);
    typing = setTimeout(() => find(form), 250);
  });
  addEventListener("popstate", () => load(location.pathname + location.search));

  function theme(next) {
    const s = session.browser;
    let now = s?.getItem("starling-theme") ?? "system";
    if (next) { now = { system: "dark", dark: "light", light: "system" }[now] ?? "system"; s?.setItem("starling-theme", now); }
    if (now === "system") delete document.documentElement.dataset.theme; else document.documentElement.dataset.theme = now;
    const button = $("#theme");
    if (button) button.textContent = `Theme: ${now === "system" ? "auto" : now}`;
  }

  const GO = { o: "/overview", j: "/jobs", m: "/my-jobs", s: "/services", n: "/tenants", u: "/usage", d: "/datasets", l: "/links", t: "/transfers", r: "/ring", e: "/events", c: "/clusters" };
  let waiting = "";
  document.addEventListener("keydown", (e) => {
    if (e.ctrlKey || e.metaKey || e.altKey || /^(INPUT|SELECT|TEXTAREA)$/.test(e.target.nodeName)) {
      if (e.key === "Escape") e.target.blur();
      return;
    }
    if ($("dialog[open]")) return;
    if (waiting === "g" && GO[e.key]) { waiting = ""; load(GO[e.key], { push: true }); return; }
    waiting = e.key === "g" ? "g" : "";
    if (e.key === "/") { const box = $("form.find input[type=search]"); if (box) { e.preventDefault(); box.focus(); box.select(); } }
    if (e.key === "?") $("#keys")?.showModal();
    if (e.key === "n") $("a[rel=next]")?.click();
    if (e.key === "p") $("a[rel=prev]")?.click();
    if (e.key === "j" || e.key === "k") {
      const rows = $$("tr[data-href] :is(a.id, a.name), tbody th a").filter((a) => a.offsetParent);
      const at = rows.indexOf(document.activeElement);
      rows[Math.max(0, Math.min(rows.length - 1, at + (e.key === "j" ? 1 : -1)))]?.focus();
    }
  });

  theme(false);
  setInterval(ages, 1000);
  session.start({
    signedIn: () => load(location.pathname + location.search),
    // The peer ends a followed log when its token expires.
    renewed: () => logViewer.update({ reconnect: true }),
  });
  forms.start({
    async submitted({ id, existed, warnings = [] }) {
      await load(`/jobs/${id}`, { push: true });
      toast([existed ? "This job had already been submitted." : "This is the new job.", ...warnings].join(" "), warnings.length > 0);
    },
    changed: refresh,
    compare(ids) {
      const drawing = [...new URLSearchParams(location.search)].filter(([name]) => ["smooth", "log"].includes(name));
      load([`/compare?jobs=${ids.join(",")}`, `${new URLSearchParams(drawing)}`].filter(Boolean).join("&"), { push: true });
    },
  });
  if (!session.onSignInPage()) { localize(document); ages(); logViewer.update(); inline(); follow(); }
  new MutationObserver(() => theme(false)).observe(document.body, { childList: true });
})();
