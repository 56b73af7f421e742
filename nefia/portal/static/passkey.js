// The challenge is fetched at the click, so a page that was opened before a failover still works.
const button = document.getElementById("passkey");
const problem = document.getElementById("passkey-problem");
const link = button.dataset.link;
const NO_ANSWER = `The portal did not answer. Try again${link && ". If the link is used up then, sign in with the passkey on the start page"}.`;
const CAUSES = {
  NotAllowedError: "This was cancelled or took too long, or the device has no suitable passkey. Try again.",
  InvalidStateError: "This device has a passkey of yours already. Sign in with it on the start page.",
  SecurityError: "Passkeys need a portal with a host name and a trusted certificate.",
};

// Older browsers lack WebAuthn's own conversions from and to JSON.
const decode = (text) => Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (c) => c.charCodeAt(0));
const encode = (bytes) => btoa(String.fromCharCode(...new Uint8Array(bytes))).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");

async function ask(fields) {
  const request = { method: "POST", body: new URLSearchParams(fields) };
  const answer = await fetch("/passkey", request).then((r) => r.json()).catch(() => ({ refused: NO_ANSWER }));
  if (answer.refused) throw new Error(answer.refused);
  return answer;
}

async function signIn() {
  const publicKey = await ask({ link });
  publicKey.challenge = decode(publicKey.challenge);
  for (const each of link ? [publicKey.user, ...publicKey.excludeCredentials] : []) each.id = decode(each.id);
  const made = await navigator.credentials[link ? "create" : "get"]({ publicKey });
  const parts = ["clientDataJSON", ...(link ? ["attestationObject"] : ["authenticatorData", "signature"])];
  const response = Object.fromEntries(parts.map((name) => [name, encode(made.response[name])]));
  await ask({ link, answer: JSON.stringify({ id: made.id, rawId: made.id, type: made.type, response }) });
  location.replace("/");
}

button.hidden = !window.PublicKeyCredential;
button.onclick = async () => {
  problem.hidden = button.disabled = true;
  await signIn().catch((error) => {
    problem.textContent = CAUSES[error.name] ?? error.message;
    problem.hidden = button.disabled = false;
  });
};
