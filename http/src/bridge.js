// Client for the routes of distribute-http.

const SILENCE_MS = 45000;
const MIN_DELAY_MS = 500;
const MAX_DELAY_MS = 15000;

// Has `code`, `message` and `effect`, and with the code "rejected" also `error`.
// The code "disconnected" stands for each failure of the network or of a proxy.
export class Failure extends Error {
  constructor(fields) {
    super(fields.message);
    Object.assign(this, { name: "Failure", code: "disconnected", effect: "unknown" }, fields);
  }
}

// Returns the response. The options are those of `fetch`. `headers` may also be a function, for tokens that expire.
// Without a `signal`, it fails after 45 s.
export async function call(url, request = {}, { signal = AbortSignal.timeout(SILENCE_MS), ...options } = {}) {
  const body = JSON.stringify(request);
  try {
    return await (await post(url, body, "application/json", { ...options, signal })).json();
  } catch (error) {
    throw toFailure(error);
  }
}

// Yields the items of a stream, until it ends or `signal` aborts it.
// With `onReconnect`, a failure that may pass goes to that function, and a new stream follows.
export async function* events(url, request = {}, { onReconnect, ...options } = {}) {
  const body = JSON.stringify(request);
  for (let delay = MIN_DELAY_MS; ; delay = Math.min(2 * delay, MAX_DELAY_MS)) {
    const started = Date.now();
    try {
      return yield* readItems(url, body, options);
    } catch (error) {
      if (options.signal?.aborted) return;
      const failure = toFailure(error);
      if (!onReconnect || isPermanent(failure)) throw failure;
      onReconnect(failure);
    }
    if (Date.now() - started > MAX_DELAY_MS) delay = MIN_DELAY_MS;
    await pause(delay * (1 + Math.random()) / 2, options.signal);
  }
}

async function* readItems(url, body, options) {
  const connection = new AbortController();
  const signal = AbortSignal.any([connection.signal, options.signal].filter(Boolean));
  const inTime = promise => {
    const timer = setTimeout(() => connection.abort(new Error("the server does not respond")), SILENCE_MS);
    return promise.finally(() => clearTimeout(timer));
  };
  try {
    const response = await inTime(post(url, body, "text/event-stream", { ...options, signal }));
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ""; ; ) {
      const { value, done } = await inTime(reader.read());
      if (done) throw new Error("the stream has broken off");
      rest += value;
      if (!value.includes("\n")) continue;
      const blocks = rest.split("\n\n");
      rest = blocks.pop();
      for (const block of blocks) {
        signal.throwIfAborted();
        const [, event, data] = /^event: (\w+)\ndata: (.*)$/s.exec(block) ?? [];
        if (event === "item") yield JSON.parse(data);
        if (event === "failure") throw new Failure(JSON.parse(data));
        if (event === "end") return;
      }
    }
  } finally {
    connection.abort();
  }
}

async function post(url, body, expectedType, options) {
  const headers = await getHeaders(options);
  headers.set("content-type", "application/json");
  const response = await fetch(url, { ...options, method: "POST", headers, body });
  const { status } = response;
  if (response.ok) {
    if (response.headers.get("content-type")?.startsWith(expectedType)) return response;
    await response.body?.cancel();
    throw new Failure({ status, code: "invalid", message: `the response of ${url} is no ${expectedType}` });
  }
  const fields = await response.json().catch(() => null);
  throw new Failure(fields?.effect ? { status, ...fields } : { status, message: `status ${status} from ${url}` });
}

async function getHeaders({ headers, signal }) {
  let abort;
  const aborted = new Promise((_, reject) => abort = () => reject(signal.reason));
  signal.addEventListener("abort", abort);
  try {
    signal.throwIfAborted();
    return new Headers(await Promise.race([aborted, typeof headers === "function" ? headers() : headers]));
  } catch (cause) {
    throw new Failure({ message: `the request was not sent: ${cause}`, effect: "not_done", cause });
  } finally {
    signal.removeEventListener("abort", abort);
  }
}

function toFailure(error) {
  return error instanceof Failure ? error : new Failure({ message: error?.message ?? String(error), cause: error });
}

// A failure within a stream has no status. If its token has expired, the next request may have a new one.
// A bare 404 may pass: some ingresses send it while they have no server.
function isPermanent({ code, status }) {
  return status === 401 || status === 403 || ["invalid", "denied", "not_found", "too_large", "not_json"].includes(code);
}

function pause(milliseconds, signal) {
  return new Promise(resolve => {
    if (signal?.aborted) return resolve();
    const finish = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", finish);
      resolve();
    };
    const timer = setTimeout(finish, milliseconds);
    signal?.addEventListener("abort", finish);
  });
}
