import { test } from "node:test";

/** A test that installs packages or starts heavy tools. `./test --workers` runs it, and the default run does not. */
export const heavyTest = (process.env.WALJET_LONG ? test : () => {}) as typeof test;
