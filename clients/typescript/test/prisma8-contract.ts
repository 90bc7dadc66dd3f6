/** The models of the tests and of the conformance suite, for Prisma 8. */

import { defineContract, postgres18, postgresDriver } from "@prisma/orm-postgres/contract-builder";

export const contract = defineContract(
  { requiredCapabilities: [...postgres18, ...postgresDriver] },
  ({ field, model, type }) => ({
    models: {
      Order: model("Order", {
        fields: { id: field.column(type.Int()).id(), total: field.column(type.Int()) },
      }).sql({ table: "orders" }),
      Invoice: model("Invoice", {
        fields: {
          eventId: field.column(type.String()).column("event_id").id(),
          orderId: field.column(type.String()).column("order_id"),
        },
      }).sql({ table: "invoice" }),
      Effect: model("Effect", {
        fields: {
          consumer: field.column(type.String()),
          eventId: field.column(type.String()).column("event_id").id(),
          worker: field.column(type.String()),
          attempt: field.column(type.Int()),
          batch: field.column(type.Int()),
          seen: field.column(type.String()).optional(),
        },
      }).sql({ table: "effect" }),
    },
  }),
);

/** Returns a text as the argument of a tag, such as `raw.sql`. */
export const template = (text: string): TemplateStringsArray => Object.assign([text], { raw: [text] });
