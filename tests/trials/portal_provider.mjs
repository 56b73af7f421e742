// npm's oidc-provider, for the portal's trial: node portal_provider.mjs DIRECTORY
//
// DIRECTORY has cert.pem, key.pem and provider.json. That file is read for each request, so the
// trial can change people's groups and forge the next answers. Anybody signs in by name alone.

import { createPrivateKey, sign } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import { createRequire } from "node:module";
import { text } from "node:stream/consumers";

const { default: Provider } = await import(createRequire(import.meta.url).resolve("oidc-provider"));

const read = (name) => readFileSync(`${process.argv[2]}/${name}`, "utf8");
const settings = () => JSON.parse(read("provider.json"));
const key = createPrivateKey(read("signing.pem"));
const FORM = `<!doctype html><title>Provider</title><link rel="icon" href="data:,">
<form method="post"><label>Account <input name="account"></label><button>Continue</button></form>`;

const provider = new Provider(settings().issuer, {
  clients: [settings().client],
  jwks: { keys: [key.export({ format: "jwk" })] },
  cookies: { keys: ["only for this trial"] },
  claims: { profile: ["preferred_username", "groups"], email: ["email"] },
  features: { devInteractions: { enabled: false } },
  pkce: { required: () => true },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...settings().people[sub] }) }),
});

// The token gets a valid signature, so that only the forged claim can be the reason to refuse it.
function forge(token, changes) {
  const [header, payload] = token.split(".");
  const claims = { ...JSON.parse(Buffer.from(payload, "base64url")), ...changes };
  const signed = `${header}.${Buffer.from(JSON.stringify(claims)).toString("base64url")}`;
  return `${signed}.${sign("sha256", Buffer.from(signed), key).toString("base64url")}`;
}

async function interact(context) {
  if (context.method === "GET") {
    context.body = FORM;
    return;
  }
  const accountId = new URLSearchParams(await text(context.req)).get("account");
  const { params } = await provider.interactionDetails(context.req, context.res);
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  context.status = 303;
  context.redirect(await provider.interactionResult(context.req, context.res, result));
}

provider.use(async (context, next) => {
  if (context.path.startsWith("/interaction/")) return interact(context);
  await next();
  const { client, forged_claims: claims, forged_query: query } = settings();
  if (context.body?.id_token) {
    context.body.id_token = forge(context.body.id_token, claims);
    console.log("issued", context.body.id_token, context.body.access_token);
  }
  const location = context.response.get("Location");
  if (location?.startsWith(client.redirect_uris[0])) {
    const url = new URL(location);
    for (const [name, value] of Object.entries(query)) url.searchParams.set(name, value);
    context.set("Location", url.href);
    console.log("issued", url.searchParams.get("code"));
  }
});

createServer({ cert: read("cert.pem"), key: read("key.pem") }, provider.callback()).listen(443);
