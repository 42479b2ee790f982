// Follows links without reloading, keeps what is shown up to date, and asks before it acts. It is served after session.js.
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
    for (const { name } of [...old.attributes]) if (!fresh.hasAttribute(name) && !(name === "open" && old.nodeName === "DETAILS")) old.removeAttribute(name);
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
  async function load(url, { push = false, quiet = false } = {}) {
    if (quiet && asked > 0) return;
    // What was typed into a view that is left must not bring it back.
    if (!quiet) clearTimeout(typing);
    if (!quiet) asked += 1;
    try { await show(url, push, quiet); } finally { if (!quiet) asked -= 1; }
  }
  async function show(url, push, quiet) {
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
    if (!response.headers.get("Content-Type")?.startsWith("text/html")) { complain(await session.reason(response)); return; }
    const text = await response.text();
    const fresh = new DOMParser().parseFromString(text, "text/html");
    if (fresh.body.dataset.shell !== undefined) { if (!session.onSignInPage()) location.reload(); return; }
    if (mine !== generation) return;
    if (push) history.pushState(null, "", url);
    const here = push || document.body.dataset.shell !== undefined;
    document.title = fresh.title;
    if (document.body.dataset.shell !== undefined) {
      delete document.body.dataset.shell;
      document.body.replaceChildren(...fresh.body.childNodes);
      follow();
    } else {
      morph($(".top nav"), $(".top nav", fresh));
      morph($("#me"), $("#me", fresh));
      const main = $("main"), next = $("main", fresh);
      if (push || main.dataset.view !== next.dataset.view) main.replaceWith(next); else morph(main, next);
    }
    $("#signout").hidden = !session.hasToken();
    shownAt = performance.now();
    ages();
    logs();
    if (here) { if (push) { scrollTo(0, 0); $("main")?.focus({ preventScroll: true }); } }
  }

  let again = 0;
  function refresh() {
    const wait = document.hidden ? 5000 : 120;
    if (again) return;
    again = setTimeout(async () => { again = 0; await load(location.pathname + location.search, { quiet: true }); }, wait);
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
  let following = false;
  async function follow() {
    if (following) return;
    following = true;
    for (let pause = 500; ; pause = Math.min(pause * 2, 8000)) {
      try {
        const response = await ask("/page/live");
        if (response.ok) {
          live("on", "live");
          pause = 500;
          refresh();
          for await (const line of lines(response)) {
            if (!line.startsWith("data:")) continue;
            const topics = JSON.parse(line.slice(5)).topics;
            const wants = ($("main")?.dataset.live ?? "").split(" ");
            if (topics.some((t) => wants.includes(t))) refresh();
          }
        }
      } catch { /* shown below */ }
      live("off", "disconnected");
      await new Promise((r) => setTimeout(r, pause));
    }
  }

  // ---- logs ----
  const LOG_CHARS_MAX = 1 << 20;
  // Returns a function that appends text to `pre`. As in a terminal, a carriage return starts its line again.
  function logView(pre) {
    const [note, done, current] = ["", "", ""].map((text) => document.createTextNode(text));
    pre.replaceChildren(note, done, current);
    const redrawn = (line) => line.split("\r").findLast((part) => part !== "") ?? "";
    let line = "", dropped = 0, lines = 0;
    const tail = Number(new URL(pre.dataset.src, location.href).searchParams.get("tail") ?? Infinity);
    return (text) => {
      const atEnd = pre.scrollHeight - pre.scrollTop - pre.clientHeight < 40;
      const parts = (line + text).split("\n");
      const rest = parts.pop();
      lines += parts.length;
      done.appendData(parts.map((part) => `${redrawn(part)}\n`).join(""));
      const shown = redrawn(rest);
      current.data = shown.slice(-LOG_CHARS_MAX);
      line = current.data + (rest.endsWith("\r") ? "\r" : "");
      const excess = Math.max(0, done.length + current.length - LOG_CHARS_MAX);
      done.deleteData(0, excess);
      dropped += excess + shown.length - current.length;
      if (dropped > 0) note.data = `[This view has dropped ${dropped} earlier characters. Run starling logs for the whole log.]\n`;
      else if (lines >= tail) note.data = `[This view starts at the last ${tail} lines. Run starling logs for the whole log.]\n`;
      if (atEnd) pre.scrollTop = pre.scrollHeight;
    };
  }
  let reading = null;
  async function logs() {
    const pre = $("pre.logs");
    const key = pre ? pre.dataset.src : "";
    if (reading?.key === key && (!pre || reading.pre === pre)) return;
    reading?.stop.abort();
    reading = null;
    if (!pre || !key) return;
    const stop = new AbortController();
    reading = { key, pre, stop };
    pre.textContent = "";
    // Each connection starts the view afresh, so nothing is shown twice. What is there stays until then.
    let append = null, trouble = "";
    while (!stop.signal.aborted) {
      try {
        const response = await ask(key, { signal: stop.signal });
        if (response.ok) {
          append = logView(pre);
          trouble = "";
          const decoder = response.body.pipeThrough(new TextDecoderStream()).getReader();
          for (let next = await decoder.read(); !next.done; next = await decoder.read()) append(next.value);
          if (!pre.textContent) pre.textContent = "(The job wrote no output.)";
          return;
        }
        const body = await response.json().catch(() => null);
        if (!append) pre.textContent = body?.error?.message ?? `The peer answered with status ${response.status}.`;
      } catch {
        if (stop.signal.aborted) return;
        if (!trouble) pre.append(trouble = "\n[The connection broke, so later output is missing. Reconnecting…]\n");
      }
      await new Promise((resolve) => setTimeout(resolve, 2000));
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
  function confirmed(button) {
    const dialog = $("#ask");
    $("#ask-title").textContent = button.dataset.ask;
    $("#ask-text").textContent = button.dataset.risk ?? "";
    const go = $("#ask-go");
    go.textContent = button.dataset.verb ?? button.textContent.replace("…", "");
    go.classList.toggle("danger", button.classList.contains("danger"));
    const select = $("#ask-choice");
    const choices = button.dataset.choices ? button.dataset.choices.split(" ") : [];
    select.hidden = choices.length === 0;
    select.replaceChildren(...choices.map((c) => new Option(c, c)));
    dialog.returnValue = "";
    dialog.showModal();
    return new Promise((resolve) => dialog.addEventListener("close", () => resolve(dialog.returnValue === "go"), { once: true }));
  }
  async function act(button) {
    if (!(await confirmed(button))) return;
    const [method, url] = button.dataset.act.split(" ");
    const choice = $("#ask-choice").value;
    const body = button.dataset.choices ? JSON.stringify({ to: choice }) : button.dataset.body;
    const headers = { "X-Starling-Page": "1" };
    if (body) headers["Content-Type"] = "application/json";
    try {
      const response = await ask(url, { method, headers, body });
      const answer = await response.json().catch(() => null);
      if (!response.ok) toast([answer?.error?.message ?? `status ${response.status}`, answer?.error?.hint].filter(Boolean).join(": "), true);
      else if (button.dataset.goto && answer?.id) { await load(button.dataset.goto + answer.id, { push: true }); toast("The job was submitted again with a new id."); }
      else toast(answer?.state ? `Done. The job is ${answer.state}.` : "Done.");
    } catch { toast("The peer did not respond, so the outcome is unknown. Check the current state before you try again.", true); }
    refresh();
  }

  // A plain link cannot carry the token, so the file is fetched first and then handed to the browser.
  async function download(link) {
    const name = link.download;
    toast(`Downloading ${name}…`);
    try {
      const response = await ask(link.getAttribute("href"));
      if (!response.ok) {
        const answer = await response.json().catch(() => null);
        toast(answer?.error?.message ?? `status ${response.status}`, true);
        return;
      }
      const total = Number(response.headers.get("Content-Length"));
      let done = 0;
      const count = new TransformStream({ transform(chunk, out) {
        done += chunk.length;
        toast(`Downloading ${name}: ${Math.floor((100 * done) / total)} %`);
        out.enqueue(chunk);
      } });
      const blob = await new Response(response.body.pipeThrough(count), { headers: { "Content-Type": "application/octet-stream" } }).blob();
      const save = Object.assign(document.createElement("a"), { href: URL.createObjectURL(blob), download: name });
      save.click();
      setTimeout(() => URL.revokeObjectURL(save.href), 60000);
      toast(`Downloaded ${name}.`);
    } catch { toast(`The download of ${name} failed. Try again, or use starling get, which resumes.`, true); }
  }

  // ---- listening ----
  document.addEventListener("click", (e) => {
    const button = e.target.closest("button[data-act]");
    if (button) { act(button); return; }
    if (e.target.closest("#theme")) { theme(true); return; }
    if (e.target.closest("#signout")) { session.signOut(); return; }
    const file = e.target.closest("a[download]");
    if (file) { if (session.hasToken()) { e.preventDefault(); download(file); } return; }
    const row = e.target.closest("tr[data-href]");
    const link = e.target.closest("a[href]");
    const href = link?.getAttribute("href") ?? (row && !getSelection().toString() ? row.dataset.href : null);
    if (!href || !/^[/?]/.test(href) || e.ctrlKey || e.metaKey || e.shiftKey || e.button !== 0) return;
    e.preventDefault();
    load(href, { push: true });
  });
  document.addEventListener("submit", (e) => {
    const form = e.target.closest("form.find");
    if (!form) return;
    e.preventDefault();
    find(form, true);
  });
  let typing = 0;
  function find(form, push) {
    const query = new URLSearchParams([...new FormData(form)].filter(([, v]) => v !== ""));
    const url = `${form.getAttribute("action")}?${query}`;
    if (push) load(url, { push }); else { history.replaceState(null, "", url); load(url, { quiet: true }); }
  }
  document.addEventListener("input", (e) => {
    const form = e.target.closest("form.find");
    if (!form) return;
    clearTimeout(typing);
    typing = setTimeout(() => find(form, false), 250);
  });
  addEventListener("popstate", () => load(location.pathname + location.search));

  function theme(next) {
    const s = session.browser;
    let now = s?.getItem("starling-theme") ?? "system";
    if (next) { now = { system: "dark", dark: "light", light: "system" }[now] ?? "system"; s?.setItem("starling-theme", now); }
    if (now === "system") delete document.documentElement.dataset.theme; else document.documentElement.dataset.theme = now;
    const button = $("#theme");
    if (button) { button.textContent = { system: "auto", dark: "dark", light: "light" }[now]; button.setAttribute("aria-label", `Change the colour theme (now: ${now})`); }
  }

  const GO = { o: "/", j: "/jobs", m: "/my-jobs", s: "/services", n: "/tenants", u: "/usage", d: "/datasets", l: "/links", t: "/transfers", r: "/ring", e: "/events", c: "/clusters" };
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
      const rows = $$("tr[data-href] a.id, tbody th a").filter((a) => a.offsetParent);
      const at = rows.indexOf(document.activeElement);
      rows[Math.max(0, Math.min(rows.length - 1, at + (e.key === "j" ? 1 : -1)))]?.focus();
    }
  });

  theme(false);
  setInterval(ages, 1000);
  session.start({
    signedIn: () => load(location.pathname + location.search),
    // The peer ends a followed log when its token expires.
    renewed() { reading?.stop.abort(); reading = null; logs(); },
  });
  if (!session.onSignInPage()) { ages(); logs(); follow(); }
  new MutationObserver(() => theme(false)).observe(document.body, { childList: true });
})();
