import { PrismaPg } from "@prisma/adapter-pg";
import { database } from "waljet/prisma";
import { PrismaClient } from "../test/generated/client/client.js";
import { poolOptions, work } from "./program.js";

const prisma = new PrismaClient({ adapter: new PrismaPg(poolOptions) });

await work({
  database: database(prisma),
  // `create` would read the row back, which the worker's role may not.
  insert: (tx, data) => tx.effect.createMany({ data }),
  execute: (tx, statement) => tx.$executeRawUnsafe(statement),
});
await prisma.$disconnect();
