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
// Without a `signal`, it fails after 45 s. The browser may send the request twice, so give each change an id.
export async function call(url, request = {}, { signal, ...options } = {}) {
  const body = stringify(request);
  signal ??= AbortSignal.timeout(SILENCE_MS);
  try {
    const response = await post(url, body, "application/json", { ...options, signal });
    return parse(await response.text());
  } catch (error) {
    throw toFailure(error);
  }
}

// Yields the items of a stream, until it ends or `signal` aborts it.
// With `onReconnect`, a failure that may pass goes to that function, and a new stream follows.
export async function* events(url, request = {}, { onReconnect, ...options } = {}) {
  const body = stringify(request);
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
  // A browser keeps the pages that the user has left. Their streams would take all connections to the host.
  const onHide = () => connection.abort(new Error("the page was left"));
  globalThis.addEventListener?.("pagehide", onHide);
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
        if (event === "item") yield parse(data);
        if (event === "failure") throw new Failure(JSON.parse(data));
        if (event === "end") return;
      }
    }
  } finally {
    globalThis.removeEventListener?.("pagehide", onHide);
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
  const fields = await response.text().then(parse).catch(() => null);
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
  const codes = ["invalid", "denied", "not_found", "conflict", "too_large", "not_json"];
  return status === 401 || status === 403 || codes.includes(code);
}

// While JSON is read or written, a number that needs care is a text with this prefix.
const MARK = `number-${Math.random().toString(36).slice(2)}:`;

// Reads each integer that a Number would round as a BigInt.
function parse(json) {
  if (!/\d{16}/.test(json)) return JSON.parse(json);
  const isLarge = token => /^-?\d+$/.test(token) && !Number.isSafeInteger(Number(token));
  let isInText = false;
  const marked = json.replace(/\\.|"|-?\d[\d.eE+-]*/g, token => {
    if (token === '"') isInText = !isInText;
    return !isInText && isLarge(token) ? `"${MARK}${token}"` : token;
  });
  const isMarked = value => typeof value === "string" && value.startsWith(MARK);
  return JSON.parse(marked, (_, value) => isMarked(value) ? BigInt(value.slice(MARK.length)) : value);
}

// A large Number may already be rounded. It is written as a float, so that the server does not take it for an integer.
function stringify(request) {
  const marked = JSON.stringify(request, function (key, value) {
    // `value` would be a text on a page that gives BigInt a method `toJSON`.
    if (typeof this[key] === "bigint") return MARK + this[key];
    return Number.isInteger(value) && !Number.isSafeInteger(value) ? MARK + value.toExponential() : value;
  });
  return marked?.replace(new RegExp(`"${MARK}([^"]*)"`, "g"), "$1");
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
