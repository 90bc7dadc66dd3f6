export type { Database, TransactionPlan } from "./database.js";
export { Rejected } from "./errors.js";
export type { Event, EventWithoutTransaction } from "./event.js";
export type { HandlerOptions } from "./handlers.js";
export type { Logger } from "./log.js";
export { type PublishOptions, publish } from "./publish.js";
export type { Queryable, Row } from "./sql.js";
export { Worker, type WorkerOptions } from "./worker.js";
