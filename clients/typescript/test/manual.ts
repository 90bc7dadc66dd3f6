/** Reads the programs of a page. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { PACKAGE } from "./servers.js";

/** Returns the first block of code that contains `marker`. The page's path is relative to the package. */
export function block(page: string, marker: string): string {
  const blocks = readFileSync(join(PACKAGE, page), "utf8").matchAll(/^```\w+\n(.*?)^```/gms);
  const found = [...blocks].map(([, code = ""]) => code).find((code) => code.includes(marker));
  return found ?? assert.fail(`${page} has no block with ${marker}`);
}

/** Returns the blocks of TypeScript that have the name of a file in their first line. */
export function filesOf(page: string): Record<string, string> {
  const blocks = readFileSync(join(PACKAGE, page), "utf8").matchAll(/^```ts\n\/\/ (\S+)\n(.*?)^```/gms);
  return Object.fromEntries([...blocks].map(([, name, code]) => [name, code]));
}

/** The table in which the shops of the pages keep their orders. */
export const ORDERS = "CREATE TABLE orders (id serial PRIMARY KEY, total integer NOT NULL)";

export const NEST_PAGE = "../../docs/workers/frameworks/nestjs.md";
export const NEXT_PAGE = "../../docs/workers/frameworks/nextjs.md";
export const NODE_PAGE = "../../docs/workers/frameworks/node.md";
