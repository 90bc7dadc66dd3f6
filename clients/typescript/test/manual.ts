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

export const NODE_PAGE = "../../docs/node.md";
