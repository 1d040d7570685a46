// Every page works without this script. It opens forms in a dialog, applies filters at once and keeps pages current.

const REFRESH_MS = 3000;
const REFRESH_TIMEOUT_MS = 20000;
const SLOW_MS = 10000;
const TOAST_MS = 6000;
const REQUESTED_PAGE_MS = 15 * 60 * 1000;
const NO_RESPONSE = "The service did not respond, or a proxy refused the request.";
const STILL_WAITING = "The service has not responded yet. This page keeps waiting.";
const SIGNED_OUT = "Your session has ended. Copy your input, reload the page, and check the state.";

const $ = (selector, root = document) => root.querySelector(selector);
const dialog = $("dialog");
const liveButton = $("#live");
let hasChanged = false;
let pendingForms = 0;
let latestRefresh = 0;
let isForcePending = false;
let wasClickInDialog = false;

// Leaving would discard a dialog's input, or a secret that is shown or on its way.
function mayLeave() {
  return !dialog.open && pendingForms === 0;
}

// Whether the session has ended, or another tab has signed in.
function hasOtherSession(page) {
  const [own, current] = [document, page].map((root) => $(".account [name=csrf], #session", root)?.value);
  return Boolean($("#secret", page) || (current && current !== own));
}

async function load(url, options) {
  const response = await fetch(url, options);
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if ((response.redirected || hasOtherSession(page)) && mayLeave()) location.reload();
  return page;
}

function toast(text) {
  $("#toast").textContent = text;
  $("#toast").animate({ opacity: [1, 0] }, { delay: TOAST_MS, fill: "both" });
}

// Returns the response's panel, SIGNED_OUT, or null if the service did not respond.
// A slow request is not aborted, because its response may have a secret that is shown only once.
async function loadPanel(url, onSlow, options) {
  const timer = setTimeout(onSlow, SLOW_MS);
  const page = await load(url, options).catch(() => null);
  clearTimeout(timer);
  return page && (hasOtherSession(page) ? SIGNED_OUT : $(".panel", page));
}

function showPanel(panel) {
  if (panel === SIGNED_OUT) return toast(SIGNED_OUT);
  const message = panel ? $("[data-toast]", panel)?.textContent : `${NO_RESPONSE} Check the state, then retry.`;
  if (message) {
    toast(message);
    return dialog.close();
  }
  dialog.replaceChildren(panel);
  if (!dialog.open) dialog.showModal();
  ($("form[method=POST] > .field [id^=field-]", dialog) ?? $("[data-close]", dialog))?.focus();
}

// A late response must not replace another panel, which may have input or a secret that is shown only once.
function showsOtherPanel(origin) {
  return dialog.open && !dialog.contains(origin);
}

async function openDialog(link) {
  const panel = await loadPanel(link.href, () => toast(STILL_WAITING));
  if (!showsOtherPanel(link)) showPanel(panel);
}

async function submitDialog(form) {
  hasChanged = true;
  $("[data-retry]", form).hidden = true;
  const onSlow = () => ($("[data-waiting]", form).textContent = STILL_WAITING);
  const panel = await loadPanel(form.getAttribute("action"), onSlow, {
    method: "POST",
    headers: { "Content-Type": "application/x-www-form-urlencoded" }, // The default has a charset, which is refused.
    body: new URLSearchParams(new FormData(form)),
  });
  $("[data-waiting]", form).textContent = "";
  if (panel === SIGNED_OUT && form.isConnected) {
    $("[data-retry] strong", form).textContent = SIGNED_OUT;
    $("[data-retry] p", form).remove();
    $("[data-retry]", form).hidden = false;
    return;
  }
  if (form.isConnected && (!panel || panel.matches("[data-temporary]"))) {
    // The form keeps its nonce, so the service recognises a repeat.
    $("[data-retry] strong", form).textContent = panel ? $(".notice strong", panel).textContent : NO_RESPONSE;
    $("[data-retry]", form).hidden = false;
    $("button[type=submit]", form).disabled = false;
    return;
  }
  while (showsOtherPanel(form)) await new Promise((resume) => dialog.addEventListener("close", resume, { once: true }));
  const isLate = !dialog.open;
  showPanel(panel);
  if (dialog.open) hasChanged = true;
  else if (isLate && $("[data-live]")) refresh({ force: true });
}

// A refresh must not move a row under the pointer, take the focus or drop a selection.
function isInUse() {
  const used = $("[data-live] :is(:focus-visible, details[open], tbody:hover, svg:hover, a:hover)");
  return Boolean(used) || dialog.open || !getSelection().isCollapsed;
}

function replaceRegion(region, fresh) {
  const scrollers = (root) => [root, ...root.querySelectorAll(".scroll, .tabs")];
  const offsets = scrollers(region).map((each) => each.scrollLeft);
  region.replaceWith(fresh);
  scrollers(fresh).forEach((each, index) => (each.scrollLeft = offsets[index] ?? 0));
}

async function refresh({ force }) {
  const number = ++latestRefresh;
  force = isForcePending ||= force; // A poll can supersede the refresh that follows a change.
  const page = await load(location.href, { signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS) }).catch(() => null);
  if (number !== latestRefresh) return;
  isForcePending = false;
  const [regions, fresh] = [document, page].map((root) => root?.querySelectorAll("[data-live]") ?? []);
  const isCurrent = regions.length > 0 && regions.length === fresh.length;
  const hasFailed = !page || !$("#stale", page) || $("[data-temporary]", page); // A proxy's error page has no #stale.
  const mustReload = force && !isCurrent && !hasFailed;
  $("#stale").hidden = isCurrent || mustReload;
  $("#stale p").textContent = (page && $(".panel .notice strong", page)?.textContent) ?? NO_RESPONSE;
  const isHeldBack = !force && isInUse();
  if (liveButton) liveButton.textContent = (isHeldBack || !isCurrent) && !sessionStorage.paused ? "Waiting" : "Live";
  if (isCurrent && !isHeldBack) regions.forEach((region, index) => replaceRegion(region, fresh[index]));
  // The change may have deleted the object that this page shows.
  const parent = mustReload && !$("form[action='/sign-in']", page) ? $(".parent") : null;
  if (mustReload && mayLeave()) location.assign(parent?.href ?? location.href);
}

async function keepCurrent() {
  if (!sessionStorage.paused && !document.hidden && !dialog.open) await refresh({ force: false });
  setTimeout(keepCurrent, REFRESH_MS);
}

function closeMenu() {
  $(".menu[open]")?.removeAttribute("open");
}

// A pause applies to one tab, because another tab may be watching an incident.
function setPaused(isPaused) {
  sessionStorage.paused = isPaused ? "yes" : "";
  liveButton.ariaPressed = String(!isPaused);
  liveButton.textContent = "Live";
}

// If the first half of a double click closes the dialog, the second half must not reach the page behind it.
// Its `mousedown` would select a word there, and a selection holds back every refresh.
function guardPageBehindDialog(event) {
  const isInDialog = Boolean(event.target.closest("dialog"));
  if (event.detail <= 1) {
    wasClickInDialog = isInDialog;
  } else if (wasClickInDialog && !isInDialog) {
    event.preventDefault();
    event.stopImmediatePropagation();
  }
}

for (const type of ["mousedown", "click"]) document.addEventListener(type, guardPageBehindDialog);

document.addEventListener("click", (event) => {
  if (!event.target.closest(".menu summary")) closeMenu();
  const target = event.target.closest("a, button");
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (event.detail > 1 && dialog.contains(target)) {
    event.preventDefault(); // The second half of a double click could confirm or close a panel that has just appeared.
  } else if (target.matches("[data-dialog], [data-report]")) {
    event.preventDefault();
    openDialog(target);
  } else if (target.matches("dialog [data-close]")) {
    event.preventDefault();
    dialog.close();
  } else if (target.matches("[data-copy]")) {
    navigator.clipboard.writeText(target.previousElementSibling.textContent).then(() => (target.textContent = "Copied"));
  } else if (target === liveButton) {
    setPaused(!sessionStorage.paused);
    if (!sessionStorage.paused) refresh({ force: false });
  }
});

// A click anywhere in a row follows the row's first link.
document.addEventListener("click", ({ target }) => {
  if (target.closest("a, button") || !getSelection().isCollapsed) return;
  target.closest("tr")?.querySelector("td:first-child > a")?.click();
});

document.addEventListener("change", ({ target }) => {
  if (target.matches(".filters select")) target.form.requestSubmit();
});

document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") closeMenu();
  // Like a double click, a held key could confirm or close a panel that has just appeared.
  if (event.key === "Enter" && event.repeat && event.target.matches("dialog :not(textarea)")) event.preventDefault();
  if (event.key === "/" && !event.target.closest("input, textarea, dialog") && $(".filters input[type=search]")) {
    event.preventDefault();
    $(".filters input[type=search]").focus();
  }
});

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (!form.matches("[method=POST]")) return;
  // A second click would discard the first response, with its cookie or its secret.
  $("button[type=submit]", form).disabled = true;
  if (dialog.contains(form)) {
    event.preventDefault();
    pendingForms++;
    submitDialog(form).finally(() => pendingForms--);
  }
});

// The browser's Back button can restore a page as it was left.
addEventListener("pageshow", ({ persisted }) => {
  if (persisted) document.querySelectorAll("button[type=submit]").forEach((button) => (button.disabled = false));
});

dialog?.addEventListener("close", () => {
  if (!dialog.open) dialog.replaceChildren(); // A result can contain a secret.
  if (hasChanged && $("[data-live]")) refresh({ force: true });
  hasChanged = false;
});

if (liveButton) {
  liveButton.hidden = false;
  setPaused(Boolean(sessionStorage.paused));
  setTimeout(keepCurrent, REFRESH_MS);
}

// The fragment of the sign-in page is a one-time link's token, or the path of the page that needed a session.
async function prepareSignIn() {
  const fragment = location.hash.slice(1);
  if ($("[data-private-host]") && ["127.0.0.1", "localhost"].includes(location.hostname)) {
    // A browser sends a cookie to every port of its host, so the session gets a host name that only this port knows.
    localStorage.host ||= `${crypto.randomUUID().slice(-12)}.localhost`;
    location.replace(location.href.replace(location.hostname, localStorage.host));
  } else if (fragment.startsWith("psl_")) {
    // Signing in takes a click, so that a chat program's link preview cannot use up the link.
    $("#secret").value = fragment;
    history.replaceState(null, "", location.pathname);
    $("#with-credential").hidden = true;
    $("#with-link").hidden = false;
    $("button[type=submit]").focus();
  } else if (fragment.startsWith("/")) {
    // A bookmark of 127.0.0.1 or a link from another site arrives here without the cookie, even with a valid session.
    history.replaceState(null, "", location.pathname);
    const hasSession = (await fetch("/-/-/projects", { redirect: "manual" })).ok;
    if (hasSession) location.replace(location.origin + fragment);
    // All tabs share `localStorage`, and a one-time link usually opens in a new tab.
    else localStorage.requested = JSON.stringify({ path: fragment, atMs: Date.now() });
  }
}

// Signing in leads to the start page. Continue to the page that needed the session, unless that was long ago.
function openRequestedPage() {
  const { path, atMs } = JSON.parse(localStorage.requested);
  delete localStorage.requested;
  if (path !== "/" && Date.now() - atMs < REQUESTED_PAGE_MS) location.replace(location.origin + path);
}

if ($("#secret")) {
  addEventListener("hashchange", prepareSignIn);
  prepareSignIn();
} else if ($(".account") && localStorage.requested) {
  openRequestedPage();
}
