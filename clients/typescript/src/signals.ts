/** Lets SIGTERM stop the workers gently, and still end a process that has other work, such as a web server. */

/** For how many milliseconds the program can clean up after its last worker has stopped. */
const GRACE = 5000;

/** What all workers of a process share, also those of another copy of this package. */
interface Shared {
  /** One listener serves all workers, since Node warns of more than ten. */
  listener(signal: NodeJS.Signals): void;
  /** The workers, and the signals for which they still listen. */
  listening: Map<AbortController, readonly NodeJS.Signals[]>;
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
  globals[SHARED] ??= newShared();
  const shared = globals[SHARED];
  shared.runningCount++;
  for (const signal of new Set(signals)) {
    // Ours comes first, because a listener of `process.once` is gone when it has run.
    if (stoppedBy(signal, shared).length === 0) process.prependListener(signal, shared.listener);
  }
  shared.listening.set(stop, signals);
  const listenOnlyFor = (kept: readonly NodeJS.Signals[]) => {
    if (kept.length > 0) shared.listening.set(stop, kept);
    else shared.listening.delete(stop);
    for (const signal of signals) if (stoppedBy(signal, shared).length === 0) process.off(signal, shared.listener);
  };
  // Any other second signal ends the process at once.
  stop.signal.addEventListener("abort", () => listenOnlyFor(signals.filter(mayRepeat)));

  return () => {
    const { postponed } = shared;
    if (--shared.runningCount > 0 || !postponed) return listenOnlyFor([]);
    shared.postponed = undefined;
    setTimeout(() => {
      listenOnlyFor([]);
      process.kill(process.pid, postponed);
    }, GRACE).unref();
  };
}

/** Under `waljet serve`, the platform, wrappers and waljet may each send a SIGTERM. */
function mayRepeat(signal: NodeJS.Signals): boolean {
  return signal === "SIGTERM" && process.env.SUPERVISED_BY_WALJET !== undefined;
}

function newShared(): Shared {
  const shared: Shared = {
    listener(signal) {
      if (!hasOwnListener(signal)) shared.postponed ??= signal;
      // Our listener has to stay until the others have run: signal-exit ends the process if it finds itself alone.
      for (const stop of stoppedBy(signal, shared)) process.nextTick(() => stop.abort());
    },
    listening: new Map(),
    runningCount: 0,
  };
  return shared;
}

function stoppedBy(signal: NodeJS.Signals, { listening }: Shared): AbortController[] {
  return [...listening].flatMap(([stop, signals]) => (signals.includes(signal) ? [stop] : []));
}

/** Returns whether the program has a listener besides ours. */
function hasOwnListener(signal: NodeJS.Signals): boolean {
  const ofVersion3 = (process as { __signal_exit_emitter__?: { count: number } }).__signal_exit_emitter__;
  const passiveCount = (globals[SIGNAL_EXIT]?.count ?? 0) + (ofVersion3?.count ?? 0);
  return process.listenerCount(signal) > 1 + passiveCount;
}
