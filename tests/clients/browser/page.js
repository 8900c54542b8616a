// Does with fetch and a WebSocket, from another origin than the member's, what README.md tells.

/** @type {{address: string, name: string, password: string}} */
const { address, name, password } = await (await fetch('/settings')).json();
let token = '';

/** @type {(what: string, seen: unknown, wanted: unknown) => void} */
function expect(what, seen, wanted) {
  if (seen !== wanted) throw new Error(`${what}: ${seen}, not ${wanted}`);
}

/** @type {(path: string, request: object) => Promise<Response>} */
function post(path, request) {
  const headers = { 'Content-Type': 'application/json', ...(token && { Authorization: token }) };
  return fetch(`https://${address}/v3/${path}`, { method: 'POST', headers, body: JSON.stringify(request) });
}

/** @type {(path: string, request: object) => Promise<any>} */
async function call(path, request) {
  const answer = await post(path, request);
  if (!answer.ok) throw new Error(`${path}: ${answer.status} ${await answer.text()}`);
  return answer.json();
}

/** @type {(key: string) => Promise<string | undefined>} */
async function get(key) {
  const { kvs } = await call('kv/range', { key });
  return kvs && atob(kvs[0].value);
}

/**
 * Opens a watch. The function that it returns waits for the next event.
 * @type {(range: {key: string, range_end?: string}) => Promise<() => Promise<any>>}
 */
async function watch(range) {
  const socket = new WebSocket(`wss://${address}/v3/watch`, ['Bearer', token]);
  const answers = new ReadableStream({
    start(queue) {
      socket.onopen = () => socket.send(JSON.stringify({ create_request: range }));
      socket.onmessage = ({ data }) => queue.enqueue(JSON.parse(data).result);
      socket.onclose = ({ code }) => queue.error(new Error(`the WebSocket closed with ${code}`));
    },
  }).getReader();
  const { value: first } = await answers.read();
  expect('watch created', first.cancel_reason ?? first.created, true);
  return async () => (await answers.read()).value.events[0];
}

/** @type {() => Promise<string>} */
async function grant() {
  return (await call('lease/grant', { TTL: 60 })).ID;
}

/** @type {() => Promise<void>} */
async function useKeys() {
  const key = btoa('app/browser/key');
  await call('kv/put', { key, value: btoa('one') });
  expect('get', await get(key), 'one');

  const nextEvent = await watch({ key });
  await call('kv/put', { key, value: btoa('two') });
  expect('watch', atob((await nextEvent()).kv.value), 'two');

  const lease = await grant();
  await call('kv/txn', {
    compare: [{ key, target: 'VALUE', value: btoa('two') }],
    success: [{ request_put: { key, value: btoa('three'), lease } }],
  });
  expect('transaction', await get(key), 'three');
  await call('lease/revoke', { ID: lease });
  expect('get after the lease', await get(key), undefined);

  expect('put without the right', (await post('kv/put', { key: btoa('other') })).status, 403);
}

/** @type {() => Promise<void>} */
async function useLock() {
  const lock = async () => call('lock/lock', { name: btoa('app/browser/lock'), lease: await grant() });
  const first = await lock();
  const nextEvent = await watch({ key: btoa('app/browser/lock/'), range_end: btoa('app/browser/lock0') });
  const waiting = lock();
  const queued = await nextEvent();
  const unlocked = await call('lock/unlock', { key: first.key });
  const second = await waiting;
  expect('the second holder', second.key, queued.kv.key);
  expect('locked after the unlock', BigInt(second.header.revision) >= BigInt(unlocked.header.revision), true);
  await call('lock/unlock', { key: second.key });
}

/** @type {() => Promise<void>} */
async function main() {
  if (!password) {
    // Whom a certificate names is not known here. etcd refuses too, but lets no page of another origin read why.
    const answer = await post('kv/range', { key: btoa('app/') });
    expect('the name in a certificate', answer.status, 400);
    return expect('the reason names it', (await answer.text()).includes('CommonName'), true);
  }
  ({ token } = await call('auth/authenticate', { name, password }));
  await useKeys();
  await useLock();
}

await fetch('/result', { method: 'POST', body: await main().then(() => 'passed', (why) => why.stack) });
