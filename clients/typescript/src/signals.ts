/** Lets SIGTERM stop the workers gently, and still end a process that has other work, such as a web server. */

/** For how many milliseconds the program can clean up after its last worker has stopped. */
const GRACE = 5000;

/** What all workers of a process share, also those of another copy of this package. */
interface Shared {
  listeners: WeakSet<object>;
  runningCount: number;
  /** The signal that would have ended the process if no worker had listened. */
  postponed?: NodeJS.Signals | undefined;
}

const SHARED = Symbol.for("waljet.signals");
/** The package signal-exit, which many tools load, listens only to clean up, and does not keep the process alive. */
const SIGNAL_EXIT = Symbol.for("signal-exit: emitter");

const globals = globalThis as { [SHARED]?: Shared; [SIGNAL_EXIT]?: { count: number } };

/** Aborts `stop` at one of the signals. Returns the function to call when the worker has stopped. */
export function listenForSignals(signals: readonly NodeJS.Signals[], stop: AbortController): () => void {
  if (signals.length === 0) return () => {};
  globals[SHARED] ??= { listeners: new WeakSet(), runningCount: 0 };
  const shared = globals[SHARED];
  const onSignal = (signal: NodeJS.Signals) => {
    if (!hasOwnListener(signal, shared)) shared.postponed ??= signal;
    // Our listener has to stay until the others have run: signal-exit ends the process if it finds itself alone.
    process.nextTick(() => stop.abort());
  };
  shared.listeners.add(onSignal);
  shared.runningCount++;
  // Ours comes first, because a listener of `process.once` is gone when it has run.
  for (const signal of signals) process.prependListener(signal, onSignal);
  // So a second signal ends the process at once.
  stop.signal.addEventListener("abort", () => {
    for (const signal of signals) process.off(signal, onSignal);
  });

  return () => {
    const { postponed } = shared;
    if (--shared.runningCount > 0 || !postponed) return;
    shared.postponed = undefined;
    setTimeout(() => process.kill(process.pid, postponed), GRACE).unref();
  };
}

function hasOwnListener(signal: NodeJS.Signals, shared: Shared): boolean {
  const ofVersion3 = (process as { __signal_exit_emitter__?: { count: number } }).__signal_exit_emitter__;
  const passiveCount = (globals[SIGNAL_EXIT]?.count ?? 0) + (ofVersion3?.count ?? 0);
  return process.listeners(signal).filter((listener) => !shared.listeners.has(listener)).length > passiveCount;
}
