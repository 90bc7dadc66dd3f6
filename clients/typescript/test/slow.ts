// The tests that start the compiler or the tools of Drizzle and Prisma.
import { after } from "node:test";
import "./migrations.js";
import "./pages.js";
import { stopAll } from "./servers.js";
import { endHangingTests } from "./watchdog.js";

endHangingTests(10);
after(stopAll);
