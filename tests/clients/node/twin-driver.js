// Drives etcd3 for Node for `make twin`. tests/conformance/internal/twin/driver describes the protocol.
'use strict';

const { randomBytes } = require('node:crypto');
const { readFileSync } = require('node:fs');
const { createInterface } = require('node:readline');
const { Etcd3 } = require('etcd3');

const { ENDPOINTS, DEADLINE_MS, CA, CERT, KEY, PASSWORD } = process.env;
const deadlineMillis = Number(DEADLINE_MS);
const values = randomBytes(1 << 20);

const client = new Etcd3({
  hosts: ENDPOINTS.split(','),
  credentials: CA && { rootCertificate: readFileSync(CA), certChain: readFileSync(CERT), privateKey: readFileSync(KEY) },
  auth: PASSWORD && { username: 'root', password: PASSWORD },
  grpcOptions: { 'grpc.max_receive_message_length': -1 },
  defaultCallOptions: ({ isStream }) => (isStream || !deadlineMillis ? {} : { deadline: Date.now() + deadlineMillis }),
});

// Each operation gets its key, its number and a function that sends a reply. It rejects with the command's error.
const operations = {
  async get(key, _number, notify) {
    const { kvs } = await client.get(key).exec();
    notify(kvs.length > 0 ? kvs[0].version : 0);
  },

  async put(key, bytes, notify) {
    await client.put(key).value(values.subarray(0, bytes));
    notify(0);
  },

  async list(prefix, _number, notify) {
    const { kvs } = await client.getAll().prefix(prefix).exec();
    notify(kvs.length);
  },

  async watch(key, _number, notify) {
    const watcher = await client.watch().key(key).create();
    notify(0);
    watcher.on('put', (kv) => notify(kv.version));
    await new Promise((_resolve, reject) => watcher.on('error', reject));
  },

  async lease(key, ttl, notify) {
    const lease = client.lease(ttl);
    const lost = new Promise((resolve) => lease.on('lost', resolve));
    await lease.put(key).value('');
    notify(0);
    throw await lost;
  },
};

function serve(command) {
  const [id, operation, key, number] = command.split(' ');
  const notify = (result) => console.log(`${id} ok ${result}`);
  const fail = (error) => console.log(`${id} error ${String(error).replace(/\s+/g, ' ')}`);
  operations[operation](key, Number(number), notify).catch(fail);
}

client
  .get('connected')
  .exec()
  .then(() => {
    console.log('0 ok 0');
    createInterface({ input: process.stdin })
      .on('line', serve)
      .on('close', () => process.exit(0));
  });
