// Tests `bridge.js` with scripted responses, and with timers that are a hundred times faster.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

const source = readFileSync(new URL("../src/bridge.js", import.meta.url), "base64");
const { call, events } = await import(`data:text/javascript;base64,${source}`);
const setRealTimeout = setTimeout;
globalThis.setTimeout = (action, time) => setRealTimeout(action, time / 100);

const item = value => `event: item\ndata: ${JSON.stringify(value)}\n\n`;
const failure = code => JSON.stringify({ code, message: code, effect: "not_done" });
const END = "event: end\ndata: null\n\n";

// Returns the requests. Each body arrives byte by byte.
function respond(...responses) {
  const requests = [];
  globalThis.fetch = async (_, request) => {
    request.signal?.throwIfAborted();
    requests.push(request);
    const { status, body, staysOpen, type = "text/event-stream" } = responses.shift();
    const start = stream => {
      for (const byte of new TextEncoder().encode(body)) stream.enqueue(Uint8Array.of(byte));
      if (!staysOpen) stream.close();
      request.signal?.addEventListener("abort", () => stream.error(request.signal.reason));
    };
    return new Response(new ReadableStream({ start }), { status, headers: { "content-type": type } });
  };
  return requests;
}

async function collect(options) {
  const items = [];
  for await (const value of events("/", {}, options)) items.push(value);
  return items;
}

test("only the bridge can report that nothing was done", async () => {
  respond({ status: 503, body: failure("unavailable") }, { status: 503, body: "<h1>proxy</h1>" }, { body: "[1", type: "application/json" });
  await assert.rejects(call("/"), { status: 503, effect: "not_done" });
  await assert.rejects(call("/"), { status: 503, effect: "unknown" });
  await assert.rejects(call("/"), { code: "disconnected", effect: "unknown" });
});

test("items arrive whole", async () => {
  respond({ body: `:\n\n${item("é\u2028\n\n")}:\n\n${item(null)}${END}` });
  assert.deepEqual(await collect(), ["é\u2028\n\n", null]);
});

test("a stream without its end fails", async () => {
  respond({ body: item(1) });
  await assert.rejects(collect(), { code: "disconnected" });
});

test("each reconnect is reported, and gets new headers", async () => {
  const expired = `event: failure\ndata: ${failure("unauthenticated")}\n\n`;
  const requests = respond({ body: item(1), staysOpen: true }, { status: 502 }, { body: expired }, { body: item(2) + END });
  const causes = [];
  const options = { onReconnect: ({ message }) => causes.push(message), headers: () => ({ token: causes.length }) };
  assert.deepEqual(await collect(options), [1, 2]);
  assert.deepEqual(causes, ["the server does not respond", "status 502 from /", "unauthenticated"]);
  assert.equal(requests[3].headers.get("token"), "3");
});

test("a rejected request is not repeated", async () => {
  for (const [status, code] of [[400, "invalid"], [401, "unauthenticated"]]) {
    respond({ status, body: failure(code) });
    await assert.rejects(collect({ onReconnect: () => assert.fail() }), { code });
  }
});

test("`break` and the signal close the connection", async () => {
  const requests = respond({ body: item(1), staysOpen: true }, { body: item(1), staysOpen: true });
  const stop = new AbortController();
  for await (const _ of events("/")) break;
  for await (const _ of events("/", {}, { signal: stop.signal, onReconnect: () => assert.fail() })) stop.abort();
  assert.deepEqual(requests.map(({ signal }) => signal.aborted), [true, true]);
});

test("a route of the other kind fails at once", async () => {
  respond({ body: "null", type: "application/json" }, { body: item(1), staysOpen: true });
  await assert.rejects(collect({ onReconnect: () => assert.fail() }), { code: "invalid", effect: "unknown" });
  await assert.rejects(call("/"), { code: "invalid" });
});

test("without its headers, a request is not sent", async () => {
  const requests = respond();
  await assert.rejects(call("/", {}, { headers: () => Promise.reject("no token") }), { effect: "not_done" });
  await assert.rejects(collect({ headers: () => new Promise(() => {}) }), { effect: "not_done" });
  assert.deepEqual(requests, []);
});

test("large integers stay exact, or are no integers", async () => {
  const json = '[9007199254740991,-9007199254740993,1e300,0.12345678901234568,"9007199254740993 \\" 9007199254740993"]';
  const values = [2 ** 53 - 1, -(2n ** 53n) - 1n, 1e300, 0.12345678901234568, '9007199254740993 " 9007199254740993'];
  const requests = respond({ body: json, type: "application/json" }, { body: `event: item\ndata: ${json}\n\n${END}` });
  assert.deepEqual(await call("/", [2n ** 64n - 1n, 2 ** 53 - 1, 2 ** 53]), values);
  assert.deepEqual(await collect(), [values]);
  assert.equal(requests[0].body, "[18446744073709551615,9007199254740991,9.007199254740992e+15]");
});

test("only the 404 of the bridge ends the reconnects", async () => {
  respond({ status: 404 }, { status: 404, body: failure("not_found") });
  const statuses = [];
  await assert.rejects(collect({ onReconnect: ({ status }) => statuses.push(status) }), { code: "not_found" });
  assert.deepEqual(statuses, [404]);
});
