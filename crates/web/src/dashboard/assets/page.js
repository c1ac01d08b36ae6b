// Keeps a page fresh, follows a job's output, and writes times in the reader's zone. Pages read well without it.

/** Milliseconds between two refreshes, and how long one may take. */
const PACE = 2000;
const PATIENCE = 20000;
/** Age from which a page says that it is old. */
const OLD = 30000;
/** Characters of a job's output that the page keeps. */
const OUTPUT = 200000;

/** @param {string} id */
const byId = (id) => document.getElementById(id);
/** @param {number} ms */
const sleep = (ms) => new Promise((wake) => setTimeout(wake, ms));

/** @param {Date} at @param {boolean} seconds */
function written(at, seconds) {
  const time = at.toLocaleTimeString([], { timeStyle: seconds ? "medium" : "short" });
  const today = at.toDateString() === new Date().toDateString();
  return today ? time : `${at.toLocaleDateString([], { dateStyle: "medium" })}, ${time}`;
}

/** @param {ParentNode} root */
function localise(root) {
  for (const time of root.querySelectorAll("time")) {
    time.title = time.textContent ?? "";
    time.textContent = written(new Date(time.dateTime), "seconds" in time.dataset);
  }
}

/**
 * Makes `old` like `fresh` in place, so that focus, selection, open tables and what was typed stay.
 * @param {Node} old @param {Node} fresh
 */
function morph(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (!(old instanceof Element && fresh instanceof Element)) {
    old.nodeValue = fresh.nodeValue;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old.id === "log" || old.hasAttribute("data-keep")) return;
  // A button that the reader is about to press must not become another one.
  /** @param {Node} node */
  const kind = (node) => `${node.nodeName} ${node instanceof Element ? [node.id, node.getAttribute("action"), node.getAttribute("formaction")] : ""}`;
  let next = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const kept = child instanceof Element && child.id ? old.querySelector(`:scope > #${child.id}`) : null;
    while (kept && next && next !== kept) next = removed(next);
    if (next && kind(next) === kind(child)) {
      morph(next, child);
      next = next.nextSibling;
    } else {
      old.insertBefore(child, next);
      if (next && !(next instanceof Element && next.id)) next = removed(next);
    }
  }
  while (next) next = removed(next);
}

/** Returns the node behind it. @param {ChildNode} node */
function removed(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

/** Whether the page is up to date now. @param {HTMLElement} main */
async function refresh(main) {
  const kept = [...main.querySelectorAll("[data-version]")].map((part) => `${part.id}=${part.getAttribute("data-version")}`);
  const headers = { "If-None-Match": main.dataset.etag ?? "", "Ares-Kept": kept.join() };
  const answer = await fetch(location.href, { headers, cache: "no-store", signal: AbortSignal.timeout(PATIENCE) });
  if (answer.status === 304) return true;
  // Other pages have their turn.
  if (answer.status === 429) return false;
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  const fresh = page.getElementById("main");
  if (answer.status === 401) throw new Error("Your session has expired. Reload the page.");
  if (!answer.ok || !fresh) throw new Error(page.querySelector(".lead")?.textContent ?? answer.statusText);
  localise(fresh);
  morph(main, fresh);
  const command = document.querySelector("footer code");
  if (command) command.textContent = page.querySelector("footer code")?.textContent ?? "";
  return true;
}

/** @param {HTMLElement} main */
async function keepFresh(main) {
  const [pause, asOf, trouble] = ["pause", "as-of", "trouble"].map(byId);
  if (!pause || !asOf || !trouble) return;
  pause.hidden = false;
  pause.onclick = () => (pause.ariaPressed = String(pause.ariaPressed !== "true"));
  for (let last = new Date(); ; ) {
    // Pages that were opened together come apart.
    await sleep(PACE * (0.9 + Math.random() / 5));
    follow();
    if (document.hidden || pause.ariaPressed === "true") continue;
    let why = "";
    try {
      if (await refresh(main)) {
        // A replica without a leader answers, but with an old state.
        last = main.dataset.asOf ? new Date(Number(main.dataset.asOf)) : new Date();
        asOf.textContent = written(last, true);
      } else if (Date.now() - last.getTime() > OLD) {
        why = "The replica is busy. Reload the page.";
      }
    } catch (error) {
      why = error instanceof Error && error.name === "Error" ? error.message : "The replica is not responding.";
    }
    const told = why && `Last updated at ${written(last, true)}. ${why}`;
    if (trouble.textContent !== told) trouble.textContent = told;
  }
}

/** As a terminal would show it, without colours: a carriage return begins its line again. @param {string} text */
function plain(text) {
  const lines = text.replace(/\x1b\[[0-?]*[ -/]*[@-~]/g, "").split("\n");
  return lines.map((line) => line.split("\r").findLast((part) => part) ?? "").join("\n");
}

/** @type {{ log: HTMLElement, source: string, stop: AbortController } | undefined} */
let followed;

/** A browser has few connections to a replica, so a hidden page gives its own back. */
function follow() {
  const log = document.hidden ? null : byId("log");
  const source = log?.dataset.source;
  if (followed?.log === log && followed?.source === source) return;
  followed?.stop.abort();
  followed = log && source ? { log, source, stop: new AbortController() } : undefined;
  if (followed) read(followed);
}

/** @param {NonNullable<typeof followed>} own */
async function read(own) {
  const { log, source, stop } = own;
  let text = "";
  try {
    const answer = await fetch(source, { signal: stop.signal });
    if (!answer.ok || !answer.body) {
      log.textContent = `Cannot read the output: ${(await answer.json()).detail}.`;
      throw new Error();
    }
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let part; !(part = await reader.read()).done; ) {
      const atEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 20;
      text = (text + part.value).slice(-OUTPUT);
      log.textContent = plain(text);
      if (atEnd) log.scrollTop = log.scrollHeight;
    }
    if (!text) log.textContent = "No output.";
  } catch {
    await sleep(5 * PACE);
    if (followed === own) followed = undefined;
  }
}

// The GPUs of a job light up together.
addEventListener("pointerover", ({ target }) => {
  const job = target instanceof HTMLElement ? target.dataset.job : undefined;
  for (const cell of document.querySelectorAll(".lit")) cell.classList.remove("lit");
  if (job) for (const cell of document.querySelectorAll(`[data-job="${job}"]`)) cell.classList.add("lit");
});

addEventListener("keydown", (event) => {
  const types = event.target instanceof HTMLInputElement || event.target instanceof HTMLSelectElement;
  if (event.key === "Escape") document.querySelector(".confirm[open]")?.removeAttribute("open");
  if (event.key === "/" && !types && !event.ctrlKey && !event.metaKey) {
    event.preventDefault();
    byId("find")?.focus();
  }
});

// The Back button may restore a page whose request has taken effect.
addEventListener("pageshow", () => {
  const request = document.querySelector("#once input");
  if (request instanceof HTMLInputElement) request.value = `${Date.now()}-${Math.random()}`;
});

document.addEventListener("visibilitychange", follow);
localise(document);
follow();
const main = byId("main");
if (main?.dataset.etag) keepFresh(main);
