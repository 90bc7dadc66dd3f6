// All tests run in one process, so that they share one PostgreSQL.
import { after } from "node:test";
import "./guard.js";
import "./time-limit.js";
import "./adapters.js";
import "./other-libraries.js";
import "./publish.js";
import "./options.js";
import "./nats.js";
import "./testing.js";
import "./timers.js";
import "./tasks.js";
import "./late.js";
import "./around.js";
import "./connections.js";
import "./own-adapters.js";
import "./prisma.js";
import "./session.js";
import "./streams.js";
import "./several-workers.js";
import "./limits.js";
import "./signals.js";
import "./tracing.js";
import "./migrations.js";
import "./modules.js";
import "./pages.js";
import { stopAll } from "./servers.js";

after(stopAll);
