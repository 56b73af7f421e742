// Every page works without this script.
const POLL_MS = 3000;
const MAX_POLLS = 600;
const ANSWER_MS = 15000;
const MOVE_POLL_MS = 1000;
const MOVE_POLLS = 60;
const YEAR_SECONDS = 365 * 24 * 3600;

// The server shows times, and reads days, in this zone.
const zone = `${Intl.DateTimeFormat().resolvedOptions().timeZone}|${-new Date().getTimezoneOffset()}`;
const secure = location.protocol === "https:" ? "; Secure" : "";
document.cookie = `${document.documentElement.dataset.zoneCookie}=${zone}; Path=/; Max-Age=${YEAR_SECONDS}; SameSite=Lax${secure}`;

// The page with a private key must not be reloaded, so it asks whether the device has connected.
async function watch(status) {
  for (let polls = 0; polls < MAX_POLLS; polls++) {
    await new Promise((resume) => setTimeout(resume, POLL_MS));
    const answer = await fetch(status.dataset.poll).then((r) => r.json()).catch(() => ({}));
    if (answer.text && answer.text !== status.textContent) {
      status.className = `notice ${answer.tone}`;
      status.textContent = answer.text;
    }
    if (answer.tone === "good") return;
  }
  status.textContent += " This page has stopped checking.";
}

document.querySelectorAll("[data-poll]").forEach(watch);

// A key is shown once, so a second click must not cancel the request that brings it.
for (const seed of document.getElementsByName("seed_digest")) {
  let sent = -Infinity;
  seed.form.onsubmit = (event) => {
    if (event.timeStamp < sent + ANSWER_MS) return false;
    sent = event.timeStamp;
  };
}

for (const button of document.querySelectorAll("[data-copy]")) {
  button.hidden = !navigator.clipboard;
  button.onclick = async () => {
    await navigator.clipboard.writeText(document.getElementById(button.dataset.copy).textContent);
    button.textContent = "Copied";
  };
}

// During a failover, the browser's error page would replace the only page that has the key.
for (const form of document.querySelectorAll("[action='/download']")) {
  form.onsubmit = async (event) => {
    event.preventDefault();
    const options = { cache: "no-store", signal: AbortSignal.timeout?.(ANSWER_MS) };
    const isUp = await fetch("/static/icon.svg", options).then((r) => r.ok, () => false);
    form.querySelector("[role=alert]").hidden = isUp;
    if (isUp) form.submit();
  };
}

// The portal moves with the hub, so the answer to this form may never come.
for (const form of document.querySelectorAll("[data-leaves]")) {
  form.onsubmit = async (event) => {
    event.preventDefault();
    form.querySelector("button").disabled = true;
    form.querySelector("[role=status]").hidden = false;
    const ask = (url, options) => fetch(url, { cache: "no-store", signal: AbortSignal.timeout?.(POLL_MS), ...options });
    const body = new URLSearchParams(new FormData(form));
    const answer = await ask(location.href, { method: "POST", body, redirect: "manual" }).catch(() => null);
    if (answer?.status >= 400 && answer.status < 500) return location.reload();
    for (let polls = 0; polls < MOVE_POLLS; polls++) {
      const { hub } = await ask("/machines/hub").then((r) => r.json()).catch(() => ({}));
      if (hub && hub !== form.dataset.leaves) break;
      await new Promise((resume) => setTimeout(resume, MOVE_POLL_MS));
    }
    location.assign("/machines");
  };
}

// On a phone the tabs scroll sideways.
const tab = document.querySelector("nav [aria-current]");
if (tab) tab.parentElement.scrollLeft = tab.offsetLeft - tab.offsetWidth;

for (const button of document.querySelectorAll("[data-tick-all]")) {
  button.hidden = false;
  button.onclick = () => button.form.querySelectorAll("[type=checkbox]").forEach((box) => (box.checked = true));
}
