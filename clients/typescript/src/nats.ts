import { type ConnectionOptions, connect, errors, type NatsConnection } from "@nats-io/transport-node";
import { natsOfDev } from "./dev.js";
import { reason } from "./errors.js";
import type { Log } from "./log.js";

const DEFAULTS: ConnectionOptions = {
  maxReconnectAttempts: -1,
  reconnectTimeWait: 500,
  // A server that restarts may refuse a login for a moment.
  ignoreAuthErrorAbort: true,
  // With the client's two minutes, a frozen server would stop the worker for six.
  pingInterval: 2000,
  timeout: 5000,
};

/** Returns the client's options for the worker's option `nats`, which may name no server. */
export function connectionOptions(
  nats: string | ConnectionOptions | undefined,
  log: Pick<Log, "info">,
): ConnectionOptions {
  const { servers, ...given }: ConnectionOptions = typeof nats === "string" ? {} : (nats ?? {});
  if (servers) return { ...DEFAULTS, ...given, ...tlsOf([servers].flat(), given), servers };
  if (given.port) return { ...DEFAULTS, ...given };
  const text = (typeof nats === "string" && nats) || process.env.NATS_URL || localServer(log);
  const urls = text.split(",").map((server) => parseUrl(server.trim()));
  // The client takes neither a login nor TLS from a URL, as the clients of other languages do.
  const login = given.user || given.token || given.authenticator ? {} : loginOf(urls);
  const tls = tlsOf(urls.map(String), given);
  return { ...DEFAULTS, ...login, ...given, ...tls, servers: urls.map((url) => url.host) };
}

/** Requires TLS for all servers if any URL asks for it. */
function tlsOf(urls: string[], given: ConnectionOptions): ConnectionOptions {
  return urls.some((url) => /^\s*tls:\/\//i.test(url)) ? { tls: given.tls ?? {} } : {};
}

function localServer(log: Pick<Log, "info">): string {
  const found = natsOfDev(process.cwd());
  if (found) log.info(`uses the NATS server of waljet dev, which ${found.file} names`);
  return found?.urls ?? "127.0.0.1";
}

function loginOf(urls: URL[]): ConnectionOptions {
  const login = urls.find((url) => url.username);
  if (!login) return {};
  const [user, pass] = [decodeURIComponent(login.username), decodeURIComponent(login.password)];
  return pass ? { user, pass } : { token: user };
}

function parseUrl(server: string): URL {
  const text = server.includes("://") ? server : `nats://${server}`;
  const url = URL.canParse(text) ? new URL(text) : undefined;
  if (url?.host && ["nats:", "tls:"].includes(url.protocol)) return url;
  // Without the text, which may have a password.
  throw new TypeError("option nats or NATS_URL is no list of URLs, expected one such as nats://127.0.0.1:4222");
}

/** Connects, and logs what happens to the connection from then on. */
export async function connectNats(options: ConnectionOptions, log: Log): Promise<NatsConnection> {
  const connection = await connect(options);
  void logStatus(connection, log);
  return connection;
}

export function isLoginRefused(error: unknown): boolean {
  return error instanceof errors.AuthorizationError;
}

async function logStatus(connection: NatsConnection, log: Log): Promise<void> {
  for await (const status of connection.status()) {
    if (status.type === "disconnect") log.warn(`lost the connection to NATS at ${status.server}`);
    if (status.type === "reconnect") log.info(`connected to NATS at ${status.server} again`);
    if (status.type === "error") log.warnRarely("NATS reports an error", reason(status.error));
  }
}
