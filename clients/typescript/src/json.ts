/** Writes the data of an event as JSON, and notices what `JSON.stringify` silently turns into `{}` or `null`. */

import { isBoxedPrimitive, isDate, isMap, isNativeError, isSet, isTypedArray } from "node:util/types";
import { stringifyExactly } from "./large-integers.js";
import { warnOnce } from "./warnings.js";

/** Returns null for an event without data. */
export function payloadOf(type: string, data: unknown): string | null {
  let warning: string | undefined;
  // `value` is the result of `toJSON`, if the member has that method.
  const payload = stringifyExactly(data, (holder, key, value) => {
    // A member that is a function is a method, and no data.
    if (typeof value === "function" && key !== "" && !Array.isArray(holder)) return;
    const original = typeof value === "object" ? holder[key] : value;
    const loss = lossOf(value, original);
    if (!loss) return;
    const message = `${placeOf(key)} of ${type} is ${loss}`;
    // NaN and an invalid Date depend on the data, so they must not fail the transaction.
    if (typeof value !== "number" && value !== null) throw new TypeError(message);
    warning ??= message;
  });
  if (warning) warnOnce(warning);
  return payload ?? null;
}

export function isThenable(value: unknown): boolean {
  return typeof (value as { then?: unknown } | null | undefined)?.then === "function";
}

/** Only names of fields are shown. An index or an id would make a new warning each time. */
function placeOf(key: string): string {
  if (key === "") return "the data";
  return /^[a-z_$]{1,64}$/i.test(key) ? `"${key}" in the data` : "a value in the data";
}

function lossOf(value: unknown, original: unknown): string | undefined {
  if (typeof value === "number") return Number.isFinite(value) ? undefined : `${value}, expected a number or null`;
  if (typeof value === "function" || typeof value === "symbol") return `a ${typeof value}, expected a value of JSON`;
  if (value === null) return isDate(original) ? "an invalid Date, expected a valid one or null" : undefined;
  if (typeof value !== "object" || Array.isArray(value)) return undefined;
  if (isThenable(original)) return "a Promise or a query, expected its result: add await";
  if (isMap(value)) return "a Map, expected an object such as Object.fromEntries(map)";
  if (isSet(value) || isTypedArray(value)) return `a ${className(value)}, expected an array such as [...values]`;
  if (isNativeError(value)) return "an Error, whose message would be lost, expected a text such as error.message";
  if (!hidesItsContent(value)) return undefined;
  return `a ${className(value)}, which would become {}, expected a plain object, or one with a method toJSON`;
}

/** An object of a class without any members is a valid event. One with only getters, or a built-in one, is not. */
function hidesItsContent(value: object): boolean {
  const prototype: object | null = Object.getPrototypeOf(value);
  // A plain object, also one of another realm, as in Jest.
  if (prototype === null || Object.getPrototypeOf(prototype) === null) return false;
  if (Object.keys(value).length > 0 || isBoxedPrimitive(value)) return false;
  if (Object.prototype.toString.call(value) !== "[object Object]" || Symbol.iterator in value) return true;
  for (let level = prototype; Object.getPrototypeOf(level) !== null; level = Object.getPrototypeOf(level)) {
    if (Object.values(Object.getOwnPropertyDescriptors(level)).some(({ get }) => get)) return true;
  }
  return false;
}

function className(value: object): string {
  return value.constructor?.name || Object.prototype.toString.call(value).slice("[object ".length, -1);
}
