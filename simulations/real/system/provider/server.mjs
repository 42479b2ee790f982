// A real OpenID Connect provider on loopback, for the tests. It prints its issuer, answers each command on its standard
// input with one line, and ends when that input closes. The first argument is the folder that holds node_modules.
import { createHash, createPrivateKey, generateKeyPairSync, randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { text } from 'node:stream/consumers';

const { default: Provider } = await import(createRequire(`${process.argv[2]}/`).resolve('oidc-provider'));

const accounts = {
  ada: { groups: ['vision'], amr: ['pwd', 'otp', 'mfa'] },
  bob: { groups: ['speech'], amr: ['pwd'] },
  root: { groups: ['admins'], amr: ['pwd', 'otp', 'mfa'] },
  namesake: { groups: ['vision'], amr: ['pwd'], email: 'ada@example.org' },
  eve: { groups: [], amr: ['pwd'] },
};
const redirects = ['http://127.0.0.1/', 'http://localhost/'];
const lifetime = 3600;
let down = false;
let google = false;
let provider, handle;

const server = createServer((request, response) => {
  if (down) return request.socket.destroy();
  if (!request.url.startsWith('/interaction/')) return handle(request, response);
  signIn(request, response).catch((error) => response.writeHead(400).end(String(error)));
});
await once(server.listen(0, '127.0.0.1'), 'listening');
const issuer = `http://127.0.0.1:${server.address().port}`;

// The library's own pages load fonts from the internet, so every page is replaced.
const page = (body) => `<!doctype html><title>Test provider</title>${body}`;
const show = (context, form = '') => { context.type = 'html'; context.body = page(form); };

async function signIn(request, response) {
  const { params } = await provider.interactionDetails(request, response);
  if (request.method === 'GET') {
    const form = '<form method="post"><input name="login"><button type="submit">Sign in</button></form>';
    return response.writeHead(200, { 'content-type': 'text/html' }).end(page(form));
  }
  const accountId = new URLSearchParams(await text(request)).get('login');
  if (!accounts[accountId]) return provider.interactionFinished(request, response, { error: 'access_denied' });
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const login = { accountId, amr: accounts[accountId].amr };
  return provider.interactionFinished(request, response, { login, consent: { grantId: await grant.save() } });
}

// Keeps sessions and refresh tokens across a change of the key.
const records = new Map();
const adapter = (model) => {
  const by = (field) => async (value) => [...records.values()].find((record) => record.kind === model && record[field] === value);
  return {
    upsert: async (id, record) => { records.set(id, record); },
    find: by('jti'),
    findByUid: by('uid'),
    findByUserCode: by('userCode'),
    consume: async (id) => { records.get(id).consumed = Math.floor(Date.now() / 1000); },
    destroy: async (id) => { records.delete(id); },
    revokeByGrantId: async (grant) => records.forEach((record, id) => record.grantId === grant && records.delete(id)),
  };
};

// Like Keycloak, this provider demands PKCE in the device flow too.
const challenges = new Map();
async function devicePkce(context, next) {
  await next();
  const sent = context.oidc?.body;
  if (context.status !== 200 || !sent) return;
  if (context.body?.device_code) {
    challenges.set(context.body.device_code, `${sent.code_challenge_method} ${sent.code_challenge}`);
  } else if (sent.device_code) {
    const proof = `S256 ${createHash('sha256').update(sent.code_verifier ?? '').digest('base64url')}`;
    if (challenges.get(sent.device_code) === proof) return;
    context.status = 400;
    context.body = { error: 'invalid_grant', error_description: 'PKCE verification failed' };
  }
}

// Google knows no scope offline_access, says verification_url, and wants a device's secret only for tokens.
async function likeGoogle(context, next) {
  if (context.path === '/device/auth') {
    const sent = Object.fromEntries(new URLSearchParams(await text(context.req)));
    if (sent.scope.includes('offline_access')) return Object.assign(context, { status: 400, body: { error: 'invalid_scope' } });
    context.req.body = { ...sent, client_secret: 'device-secret' };
  }
  await next();
  const { scopes_supported, verification_uri_complete, device_code, user_code, expires_in } = context.body ?? {};
  if (scopes_supported) context.body.scopes_supported = ['openid', 'email', 'profile'];
  if (device_code) context.body = { device_code, user_code, expires_in, interval: 1, verification_url: verification_uri_complete };
}

const withSecret = (id, grant) => ({
  client_id: id,
  client_secret: `${id}-secret`,
  application_type: 'native',
  token_endpoint_auth_method: 'client_secret_post',
  grant_types: [grant, 'refresh_token'],
});

// Replaces the signing key.
function useKey(alg) {
  const [type, options] = { ES256: ['ec', { namedCurve: 'P-256' }], EdDSA: ['ed25519'] }[alg] ?? ['rsa', { modulusLength: 2048 }];
  // Node.js 20 deadlocks if it collects the generator's garbage while it exports the generated key object, because both take
  // that key's lock. A key that is read from text has a lock of its own.
  const asText = { publicKeyEncoding: { type: 'spki', format: 'pem' }, privateKeyEncoding: { type: 'pkcs8', format: 'pem' } };
  const { privateKey } = generateKeyPairSync(type, { ...options, ...asText });
  const key = { ...createPrivateKey(privateKey).export({ format: 'jwk' }), kid: randomUUID() };
  const machineApi = { scope: 'jobs', audience: 'starling-api', accessTokenFormat: 'jwt', jwt: { sign: { alg } } };
  provider = new Provider(issuer, {
    adapter,
    jwks: { keys: [key] },
    cookies: { keys: ['test-only'] },
    clientDefaults: { id_token_signed_response_alg: alg },
    clients: [
      {
        // A native client may be redirected to any port of a loopback address.
        client_id: 'starling',
        application_type: 'native',
        token_endpoint_auth_method: 'none',
        grant_types: ['authorization_code', 'refresh_token', 'urn:ietf:params:oauth:grant-type:device_code'],
        redirect_uris: [...redirects],
      },
      { ...withSecret('device', 'urn:ietf:params:oauth:grant-type:device_code'), response_types: [] },
      { ...withSecret('web', 'authorization_code'), redirect_uris: [...redirects] },
      { client_id: 'ci', client_secret: 'test-only', grant_types: ['client_credentials'], response_types: [] },
    ],
    claims: { openid: ['sub', 'amr'], profile: ['groups'], email: ['email', 'email_verified'] },
    conformIdTokenClaims: false,
    clientBasedCORS: () => false,
    issueRefreshToken: () => true,
    findAccount: (_, sub) => ({
      accountId: sub,
      claims: () => ({ sub, email: accounts[sub].email ?? `${sub}@example.org`, email_verified: true, groups: accounts[sub].groups }),
    }),
    ttl: {
      IdToken: () => lifetime,
      ...Object.fromEntries(['AccessToken', 'ClientCredentials', 'DeviceCode', 'Grant', 'Interaction', 'RefreshToken', 'Session'].map((name) => [name, 3600])),
    },
    renderError: (context, out) => { context.type = 'text'; context.body = JSON.stringify(out); },
    features: {
      devInteractions: { enabled: false },
      rpInitiatedLogout: { enabled: false },
      clientCredentials: { enabled: true },
      revocation: { enabled: true },
      deviceFlow: { enabled: true, userCodeInputSource: show, userCodeConfirmSource: show, successSource: (context) => show(context) },
      resourceIndicators: {
        defaultResource: (_, client) => (client.clientId === 'ci' ? 'urn:starling' : undefined),
        getResourceServerInfo: () => machineApi,
      },
    },
  });
  provider.use(google ? likeGoogle : devicePkce);
  handle = provider.callback();
}

// Acts as a person with a browser: follows redirects and submits forms. Returns the last address.
async function visit(url, login) {
  const cookies = new Map();
  let body;
  while (url.startsWith(`${issuer}/`)) {
    const headers = { cookie: [...cookies.values()].join('; ') };
    const response = await fetch(url, { method: body ? 'POST' : 'GET', body, headers, redirect: 'manual' });
    for (const cookie of response.headers.getSetCookie()) cookies.set(cookie.split('=')[0], cookie.split(';')[0]);
    const [html, location] = [await response.text(), response.headers.get('location')];
    const fields = [...html.matchAll(/<input type="hidden" name="(\w+)" value="([^"]*)"/g)].map((match) => match.slice(1));
    if (!location && !html.includes('<form')) return response.ok ? url : `failed: ${html}`;
    if (!location && html.includes('op.deviceInputForm')) return url;
    body = location ? undefined : new URLSearchParams([...fields, ['login', login]]);
    url = new URL(location ?? html.match(/action="([^"]*)"/)?.[1] ?? url, url).href;
  }
  return url;
}

const commands = {
  visit,
  key: useKey,
  redirect: (uri) => { redirects.push(uri); useKey('RS256'); },
  google: () => { google = true; useKey('RS256'); },
  down: () => { down = true; },
  up: () => { down = false; },
  machine: async () => {
    const headers = { authorization: `Basic ${btoa('ci:test-only')}` };
    const body = new URLSearchParams({ grant_type: 'client_credentials' });
    return (await (await fetch(`${issuer}/token`, { method: 'POST', headers, body })).json()).access_token;
  },
};

// Standard output carries only the answers.
console.info = console.error;
useKey('RS256');
console.log(issuer);
for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...words] = line.split(' ');
  console.log((await commands[name](...words)) ?? 'ok');
}
process.exit(0);
