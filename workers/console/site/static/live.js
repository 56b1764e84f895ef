// Live updates. On each journal event, and periodically for changes that produce no event, fetch the
// page again and replace the regions marked `data-live`. All rendering happens on the server, so
// without this script a reload shows the same content.
"use strict";

const DEBOUNCE_MS = 250;
const POLL_MS = 20000;
const FAST_POLL_MS = 1000;
const CONFIRM_MS = 5000;
const statusLabel = document.getElementById("stream");
let stream = null;
let timer = 0;
let isBusy = false;
let isStale = false;

function showStatus(text, lost) {
  statusLabel.hidden = false;
  statusLabel.textContent = text;
  statusLabel.classList.toggle("lost", lost);
}

// Do not replace a region in which the user is typing, has scrolled up, has expanded something or
// is reading an error.
function isInUse(region) {
  const focused = document.activeElement;
  const typing = region.contains(focused) && focused.matches("input, select, textarea, button:not([data-copy]), summary");
  const changed = [...region.querySelectorAll("input, textarea")].some((element) => element.value !== element.defaultValue || element.checked !== element.defaultChecked);
  const reading = [...region.querySelectorAll(".tail")].some((element) => element.scrollTop < -1);
  return typing || changed || reading || region.querySelector("details[open], #error:not([hidden])") !== null;
}

// Every rendering gives the forms a new token, which is no reason to replace them.
const withoutTokens = (region) => region.outerHTML.replaceAll(/<input type="hidden" name="form_token"[^>]*>/g, "");

function replaceRegion(old, now) {
  const link = old.contains(document.activeElement) ? document.activeElement.getAttribute("href") : null;
  old.replaceWith(document.adoptNode(now));
  if (link) now.querySelector(`a[href="${CSS.escape(link)}"]`)?.focus({ preventScroll: true });
}

// The notification sound is off by default. The choice lasts until the page is closed.
const bell = document.getElementById("bell");
if (bell) {
  bell.hidden = false;
  bell.addEventListener("click", () => {
    const isOn = bell.getAttribute("aria-pressed") !== "true";
    bell.setAttribute("aria-pressed", isOn);
    if (isOn) playSound();
  });
}

function playSound() {
  const audio = new AudioContext();
  const tone = audio.createOscillator();
  const volume = audio.createGain();
  volume.gain.value = 0.15;
  tone.frequency.value = 660;
  tone.connect(volume).connect(audio.destination);
  tone.onended = () => audio.close();
  tone.start();
  tone.stop(audio.currentTime + 0.3);
}

const requestIds = (page) => [...page.querySelectorAll("[data-ask]")].map((element) => element.dataset.ask);
const seenRequests = new Set(requestIds(document));

function announceNewRequests(fresh) {
  const newIds = requestIds(fresh).filter((id) => !seenRequests.has(id));
  newIds.forEach((id) => seenRequests.add(id));
  if (newIds.length && bell?.getAttribute("aria-pressed") === "true") playSound();
}

// Content marked `data-perishable`, such as a QR code, is valid only while the node confirms it.
// The style sheet withdraws it if the node does not answer ("lost") or no longer has it ("gone").
const isPerishable = () => document.querySelector("[data-perishable]") !== null;

function setStaleness(staleness) {
  if (document.body.dataset.stale !== "gone") document.body.dataset.stale = staleness;
}

async function updatePage() {
  let response, text;
  try {
    response = await fetch(document.body.dataset.url ?? location.href, { signal: isPerishable() ? AbortSignal.timeout(CONFIRM_MS) : null });
    text = await response.text();
  } catch {
    setStaleness("lost");
    return showStatus("not connected", true);
  }
  if (response.status === 401) return location.reload();
  if (!response.ok) return setStaleness(response.status === 404 ? "gone" : "lost");
  setStaleness("");
  if (stream?.readyState === EventSource.OPEN) showStatus("live", false);
  const fresh = new DOMParser().parseFromString(text, "text/html");
  announceNewRequests(fresh);
  for (const old of document.querySelectorAll("[data-live]")) {
    const now = fresh.getElementById(old.id);
    if (now && withoutTokens(now) !== withoutTokens(old) && !isInUse(old)) replaceRegion(old, now);
  }
  document.title = fresh.title;
}

// Poll faster while an element marked `data-soon` is about to change without an event.
function pollInterval() {
  return document.querySelector("[data-soon]") ? FAST_POLL_MS : POLL_MS;
}

function scheduleRefresh(wait) {
  window.clearTimeout(timer);
  timer = window.setTimeout(refresh, wait);
}

// Fetch serially, so that the page still updates during a burst and responses stay in order.
async function refresh() {
  isBusy = true;
  isStale = false;
  try {
    await updatePage();
  } finally {
    isBusy = false;
    if (!document.hidden) scheduleRefresh(isStale ? DEBOUNCE_MS : pollInterval());
  }
}

function refreshSoon() {
  if (isStale) return;
  isStale = true;
  if (!isBusy) scheduleRefresh(DEBOUNCE_MS);
}

// Browsers allow six connections per server, so only visible pages keep the event stream open.
function watch() {
  if (document.hidden) {
    stream?.close();
    stream = null;
    window.clearTimeout(timer);
    isStale = false;
  } else if (!stream) {
    if (isPerishable()) refreshSoon();
    stream = new EventSource("/v1/events");
    stream.onopen = () => { showStatus("live", false); refreshSoon(); };
    stream.onmessage = refreshSoon;
    stream.onerror = () => {
      showStatus("not connected", true);
      if (stream?.readyState === EventSource.CLOSED) { stream = null; window.setTimeout(watch, POLL_MS); }
    };
  }
}

// Apply filters as they change. The submit button is only needed without JavaScript.
for (const form of document.querySelectorAll("form[data-auto]")) {
  form.querySelector("button").hidden = true;
  form.addEventListener("input", ({ target }) => {
    const output = form.querySelector(`output[for="${target.id}"]`);
    if (output) output.textContent = `${target.value} ${target.value === "1" ? target.dataset.one : target.dataset.many}`;
    delete document.body.dataset.url;
    history.replaceState(null, "", `${new URL(form.action).pathname}?${new URLSearchParams(new FormData(form))}`);
    refreshSoon();
  });
}

document.addEventListener("visibilitychange", watch);
watch();
