import { test as nodeTest } from "node:test";

const never = (() => {}) as unknown as typeof nodeTest;

/** A test that installs packages or starts heavy tools. Only `./run heavy` runs it. */
export const heavyTest = process.env.WALJET_LONG ? nodeTest : never;

/** Any other test in a file with heavy ones. `./run heavy` does not repeat it. */
export const test = process.env.WALJET_LONG ? never : nodeTest;
