// Serves page.html, opens it in a headless Chromium, and ends with the result that the page sends back.
'use strict';

const { execFileSync, spawn } = require('node:child_process');
const { once } = require('node:events');
const { mkdirSync, openSync, readFileSync, rmSync, writeFileSync } = require('node:fs');
const { createServer } = require('node:http');
const { text } = require('node:stream/consumers');

const { HOST, PORT, CA, CERT, KEY, NAME, PASSWORD } = process.env;
const [chromium, directory] = process.argv.slice(2);
const home = `${directory}/${NAME}`;
const address = `${HOST}:${PORT}`;

/** @type {Record<string, [type: string, content: string | Buffer]>} */
const files = {
  '/': ['text/html', readFileSync(`${__dirname}/page.html`)],
  '/page.js': ['text/javascript', readFileSync(`${__dirname}/page.js`)],
  '/settings': ['application/json', JSON.stringify({ address, name: NAME, password: PASSWORD })],
};

/**
 * Chromium takes authorities and certificates from a database in its user's home.
 * @type {() => void}
 */
function makeHome() {
  const database = `${home}/.pki/nssdb`;
  const bundle = `${home}/client.p12`;
  rmSync(home, { recursive: true, force: true });
  mkdirSync(database, { recursive: true });
  execFileSync('certutil', ['-d', `sql:${database}`, '-N', '--empty-password']);
  execFileSync('certutil', ['-d', `sql:${database}`, '-A', '-n', 'authority', '-t', 'C,,', '-i', CA]);
  execFileSync('openssl', ['pkcs12', '-export', '-name', NAME, '-in', CERT, '-inkey', KEY, '-passout', 'pass:', '-out', bundle]);
  execFileSync('pk12util', ['-d', `sql:${database}`, '-i', bundle, '-W', '']);

  // Nobody is there to choose the certificate in a dialog.
  const exceptions = { auto_select_certificate: { [`https://${address},*`]: { setting: { filters: [{}] } } } };
  mkdirSync(`${home}/profile/Default`, { recursive: true });
  writeFileSync(`${home}/profile/Default/Preferences`, JSON.stringify({ profile: { content_settings: { exceptions } } }));
}

/** @type {(url: string) => import('node:child_process').ChildProcess} */
function open(url) {
  const flags = [
    '--headless',
    '--disable-gpu',
    '--disable-quic',
    '--no-first-run',
    '--disable-background-networking',
    '--disable-component-update',
    '--disable-sync',
    '--enable-logging=stderr',
    `--host-resolver-rules=MAP ${HOST} 127.0.0.1, MAP * ~NOTFOUND`,
    `--user-data-dir=${home}/profile`,
    // As root it does not start otherwise.
    ...(process.getuid?.() === 0 ? ['--no-sandbox'] : []),
  ];
  const log = openSync(`${home}/chromium.log`, 'w');
  return spawn(chromium, [...flags, url], { env: { PATH: process.env.PATH, HOME: home }, stdio: ['ignore', log, log] });
}

/** @type {() => Promise<void>} */
async function main() {
  makeHome();
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const browser = open(`http://${HOST}:${server.address().port}/`);
  let result = 'Chromium ended before the page did';
  server.on('request', async (request, response) => {
    const file = files[request.url];
    if (file) {
      response.writeHead(200, { 'Content-Type': file[0] }).end(file[1]);
    } else if (request.url === '/result') {
      result = await text(request);
      browser.kill();
    } else {
      response.writeHead(404).end();
    }
  });
  await once(browser, 'exit');
  if (result !== 'passed') console.error(`${result}\nsee ${home}/chromium.log`);
  process.exit(result === 'passed' ? 0 : 1);
}

main();
