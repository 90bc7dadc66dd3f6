/** Ends the run if a test hangs, and prints what its programs have written. */

import { beforeEach } from "node:test";
import { lastOutputs } from "./servers.js";

export function endHangingTests(minutes: number): void {
  let timer: NodeJS.Timeout | undefined;
  beforeEach((test) => {
    clearTimeout(timer);
    timer = setTimeout(() => {
      console.error(`${lastOutputs()}\nthe test "${test.name}" has not ended after ${minutes} minutes`);
      process.exit(1);
    }, minutes * 60_000).unref();
  });
}
