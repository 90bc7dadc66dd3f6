import { worker } from "./billing.js";
import { place, subscribe } from "./orders.js";

const [command, customer, value] = process.argv.slice(2);
if (command === "worker") {
  await worker.run();
} else if (command === "subscribe" && value) {
  await subscribe(customer, value);
} else if (command === "order" && value) {
  console.log("order", await place(customer, Number(value)));
} else {
  console.error("usage: main.js worker | subscribe CUSTOMER URL | order CUSTOMER TOTAL");
  process.exitCode = 2;
}
