import { readFileSync } from "node:fs";
import { dirname, join } from "node:path";

/** `waljet dev` removes this file when it ends. */
const SETTINGS = ".waljet/settings.json";

/** Finds the NATS server of a `waljet dev` that runs in this folder, or in a folder above it. */
export function natsOfDev(folder: string): { urls: string; file: string } | undefined {
  const file = join(folder, SETTINGS);
  const urls = natsUrlIn(file);
  if (urls) return { urls, file };
  return dirname(folder) === folder ? undefined : natsOfDev(dirname(folder));
}

function natsUrlIn(file: string): string | undefined {
  try {
    const { nats_url: urls } = JSON.parse(readFileSync(file, "utf8"));
    return typeof urls === "string" ? urls : undefined;
  } catch {
    return undefined;
  }
}
