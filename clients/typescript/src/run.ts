import type { Worker } from "./worker.js";

/** A worker with any adapter. */
type AnyWorker = Pick<Worker<never>, "run" | "stop">;

/**
 * Runs several workers in this process, as `worker.run()` runs one.
 *
 * They end together. After a signal, after `stop()` of one, or if one refuses to start, the running handlers of all
 * workers may finish. So the process never goes on with only some of its workers. If one has failed, it throws that
 * error when all have stopped.
 */
export async function run(...workers: AnyWorker[]): Promise<void> {
  if (workers.length === 0 || !workers.every((worker) => typeof worker?.run === "function")) {
    throw new TypeError("expected one or more workers, as in run(tracking, billing) or run(...workers)");
  }
  if (new Set(workers).size < workers.length) {
    throw new Error("run() got the same worker twice: to run more handlers at once, raise its concurrency");
  }
  const stopAll = () => Promise.all(workers.map((worker) => worker.stop()));
  await Promise.all(workers.map((worker) => worker.run().finally(stopAll)));
}
