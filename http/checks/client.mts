// Calls each unary route through the types that openapi-typescript has generated.

import createClient from "openapi-fetch";
import type { paths } from "./schema.js";

declare const process: { argv: string[] };

function check(actual: unknown, expected: unknown) {
  if (actual !== expected) throw new Error(`expected ${expected}, found ${actual}`);
}

const { POST } = createClient<paths>({ baseUrl: process.argv[2], headers: { authorization: "Bearer token" } });
const entry = { key: "typescript", number: 7 };
const id = "67e55044-10b1-426f-9247-bb680e5fe0c8";
const part = { id, ...entry, read: "text", details: [1], shape: { kind: "circle", radius: 1.5 } } as const;

check((await POST("/echo", { body: { ...part, parts: [part] } })).data?.parts?.[0].written, "text");
check((await POST("/stroke", { body: { width: 2, kind: "point" } })).data?.is_dashed, false);
check(typeof (await POST("/heap", { body: {} })).data, "number");
check((await POST("/raise", { body: entry })).data, 0);
const { error } = await POST("/raise", { body: entry });
check(error && "error" in error && error.error.TooLow.best, 7);
check((await POST("/publish", { body: entry })).data, null);
check((await POST("/remove", { body: entry.key })).data, null);
check((await POST("/order", { body: entry })).data, null);

// @ts-expect-error: the field is misspelled
check((await POST("/order", { body: { key: "a", numbr: 7 } })).error?.code, "invalid");
// @ts-expect-error: only requests have this field
check((await POST("/echo", { body: part })).data?.read, undefined);
