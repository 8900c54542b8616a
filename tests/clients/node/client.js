// Does with etcd3 for Node what README.md tells.
'use strict';

const assert = require('node:assert/strict');
const { readFileSync } = require('node:fs');
const { Etcd3 } = require('etcd3');

const { HOST, PORT, CA, CERT, KEY, NAME, PASSWORD } = process.env;

// With a password, if there is one; otherwise the certificate tells who this is.
const client = new Etcd3({
  hosts: `https://${HOST}:${PORT}`,
  credentials: { rootCertificate: readFileSync(CA), certChain: readFileSync(CERT), privateKey: readFileSync(KEY) },
  auth: PASSWORD ? { username: NAME, password: PASSWORD } : undefined,
});

async function main() {
  const key = `app/node/${NAME}`;

  await client.put(key).value('one');
  assert.equal(await client.get(key).string(), 'one');

  const watcher = await client.watch().key(key).create();
  const seen = new Promise((resolve) => watcher.once('put', (kv) => resolve(kv.value.toString())));
  await client.put(key).value('two');
  assert.equal(await seen, 'two');
  await watcher.cancel();

  const lease = client.lease(60);
  await lease.put(`${key}/leased`).value('x');
  assert.equal(await client.get(`${key}/leased`).string(), 'x');
  await lease.revoke();
  assert.equal(await client.get(`${key}/leased`).string(), null);

  const done = await client.if(key, 'Value', '==', 'two').then(client.put(key).value('three')).commit();
  assert.equal(done.succeeded, true);
  assert.equal(await client.get(key).string(), 'three');

  await assert.rejects(client.put('other').value('x').exec(), (why) => /permission denied/.test(why.message));
}

main().then(
  () => client.close(),
  (why) => {
    console.error(why);
    process.exit(1);
  },
);
