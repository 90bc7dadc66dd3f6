import type { ActiveEvent } from "./event.js";

/**
 * Wraps each call of a handler.
 *
 * @param event What the handler gets: a list for a batch. Its `data` has not passed the handler's schema yet.
 * @param call Runs the handler, and throws the handler's own error.
 * @param tx The handler's transaction. A handler with `transaction: false` has none.
 */
export type Wrapper<Tx> = (
  event: ActiveEvent | ActiveEvent[],
  call: () => Promise<unknown>,
  tx: Tx | undefined,
) => unknown;

/** Succeeds only if the wrapper has run the handler once and to its end, and neither of them has thrown. */
export async function callWrapped<Tx>(
  wrapper: Wrapper<Tx>,
  event: ActiveEvent | ActiveEvent[],
  handle: () => Promise<unknown>,
  tx: Tx | undefined,
): Promise<void> {
  let handled: Promise<unknown> | undefined;
  let [isRunning, hasReturned] = [false, false];
  let mistake: Error | undefined;
  const stopRunning = () => {
    isRunning = false;
  };
  const call = () => {
    if (handled || hasReturned) {
      mistake ??= misuse(handled ? "has called the handler twice" : "has called the handler after its own end");
      return Promise.reject(mistake);
    }
    isRunning = true;
    handled = handle();
    handled.then(stopRunning, stopRunning);
    return handled;
  };

  try {
    await wrapper(event, call, tx);
  } finally {
    hasReturned = true;
  }
  if (!handled) throw misuse("has not called the handler");
  if (isRunning) throw misuse("has returned before the handler");
  // This throws the handler's error, which the wrapper may have caught.
  await handled;
  if (mistake) throw mistake;
}

function misuse(what: string): Error {
  return new Error(`the wrapper of around() ${what}: it has to await call() once`);
}
