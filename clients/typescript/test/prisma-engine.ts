/** Prisma's migration engine in its WebAssembly build. The native one, which its commands use, is not in npm. */

import { PrismaPg } from "@prisma/adapter-pg";
import { bindMigrationAwareSqlAdapterFactory, ColumnTypeEnum } from "@prisma/driver-adapter-utils";
import { SchemaEngine } from "@prisma/schema-engine-wasm";
import pg from "pg";

/** The engine reads three columns of type "char" from the catalog, which Prisma's adapter does not know. */
class CatalogAdapter extends PrismaPg {
  override async connect() {
    const adapter = await super.connect();
    const queryRaw = adapter.queryRaw.bind(adapter);
    adapter.queryRaw = async (query) => {
      const sql = query.sql.replace(/\b(?:constr\.contype(?= AS)|con\.conf(?:del|upd)type)/g, "$&::text");
      const result = await queryRaw({ ...query, sql });
      for (const [n, name] of result.columnNames.entries()) {
        if (/^(?:constraint_|confdel|confupd)type$/.test(name)) result.columnTypes[n] = ColumnTypeEnum.Character;
      }
      return result;
    };
    return adapter;
  }
}

/** Returns the migration that would make the database match these models. */
export async function migrationTo(url: string, models: string): Promise<string> {
  const [path, content] = ["schema.prisma", `datasource db {\n  provider = "postgresql"\n}\n${models}`];
  const pool = new pg.Pool({ connectionString: url });
  try {
    const adapter = bindMigrationAwareSqlAdapterFactory(new CatalogAdapter(pool));
    const session = await SchemaEngine.new({ datamodels: [[path, content]] }, () => {}, adapter);
    const { stdout } = await session.diff({
      from: { tag: "schemaDatasource", files: [{ path, content }], configDir: "." },
      to: { tag: "schemaDatamodel", files: [{ path, content }] },
      script: true,
      exitCode: null,
      filters: { externalTables: [], externalEnums: [] },
    });
    return stdout ?? "";
  } finally {
    await pool.end();
  }
}
