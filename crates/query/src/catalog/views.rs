//! The relations of the catalog, with the columns that PostgreSQL documents and that clients read.

/// The OIDs of the schemas are PostgreSQL's: 11 for `pg_catalog` and 2200 for `public`. The owner of everything is 10.
const PG_CATALOG: &[(&str, &str)] = &[
    (
        "pg_namespace",
        "SELECT oid, nspname, 10 AS nspowner, NULL::text[] AS nspacl
         FROM (VALUES (11, 'pg_catalog'), (2200, 'public'), (13000, 'information_schema')) AS schemas (oid, nspname)",
    ),
    (
        "pg_class",
        r#"SELECT oid, name AS relname, 2200 AS relnamespace, 0 AS reltype, 0 AS reloftype, 10 AS relowner, 0 AS relam,
             oid AS relfilenode, 0 AS reltablespace, 0 AS relpages, -1.0::real AS reltuples, 0 AS reltoastrelid,
             false AS relhasindex, false AS relisshared, 'p' AS relpersistence, 'r' AS relkind, 0 AS relchecks,
             false AS relhasrules, false AS relhastriggers, false AS relhassubclass, false AS relrowsecurity,
             false AS relforcerowsecurity, true AS relispopulated, 'd' AS relreplident, false AS relispartition,
             NULL::text[] AS relacl, NULL::text[] AS reloptions, NULL::text AS relpartbound
           FROM "catalog: streams""#,
    ),
    (
        "pg_attribute",
        r#"SELECT stream_oid AS attrelid, name AS attname, type_oid AS atttypid, length AS attlen, number AS attnum,
             modifier AS atttypmod, is_array::int AS attndims, 'p' AS attstorage, '' AS attcompression,
             NOT is_nullable AS attnotnull, false AS atthasdef, false AS atthasmissing, '' AS attidentity,
             '' AS attgenerated, false AS attisdropped, true AS attislocal, 0 AS attinhcount, 0 AS attcollation,
             NULL::int AS attstattarget, NULL::text[] AS attacl, NULL::text[] AS attoptions, NULL::text[] AS attfdwoptions
           FROM "catalog: columns""#,
    ),
    (
        "pg_type",
        r#"SELECT oid, typname, 11 AS typnamespace, 10 AS typowner, typlen, typlen BETWEEN 1 AND 8 AS typbyval,
             'b' AS typtype, typcategory, true AS typisdefined, ',' AS typdelim, 0 AS typrelid, typelem, typarray,
             routine || 'in' AS typinput, routine || 'out' AS typoutput, routine || 'recv' AS typreceive,
             routine || 'send' AS typsend, false AS typnotnull, 0 AS typbasetype, -1 AS typtypmod, 0 AS typndims,
             0 AS typcollation, NULL::text AS typdefault, NULL::text[] AS typacl
           FROM (SELECT oid, name AS typname, length AS typlen, category AS typcategory, 0 AS typelem, array_oid AS typarray,
                   CASE WHEN category IN ('D', 'T') OR name IN ('numeric', 'json', 'jsonb') THEN name || '_' ELSE name END AS routine
                 FROM "catalog: types"
                 UNION ALL SELECT array_oid, '_' || name, -1, 'A', oid, 0, 'array_' FROM "catalog: types") AS types"#,
    ),
    (
        "pg_database",
        "SELECT 1 AS oid, current_database() AS datname, 10 AS datdba, 6 AS encoding, 'c' AS datlocprovider,
           false AS datistemplate, true AS datallowconn, -1 AS datconnlimit, 1663 AS dattablespace, 'C' AS datcollate,
           'C' AS datctype, NULL::text AS datlocale, NULL::text AS daticulocale, NULL::text AS daticurules,
           NULL::text[] AS datacl",
    ),
    (
        "pg_roles",
        "SELECT 10 AS oid, current_user AS rolname, false AS rolsuper, true AS rolinherit, false AS rolcreaterole,
           false AS rolcreatedb, true AS rolcanlogin, false AS rolreplication, -1 AS rolconnlimit,
           NULL::timestamptz AS rolvaliduntil, false AS rolbypassrls",
    ),
    ("pg_user", "SELECT current_user AS usename, 10 AS usesysid, false AS usecreatedb, false AS usesuper"),
    (
        "pg_tables",
        r#"SELECT 'public' AS schemaname, name AS tablename, current_user AS tableowner, NULL::text AS tablespace,
             false AS hasindexes, false AS hasrules, false AS hastriggers, false AS rowsecurity
           FROM "catalog: streams""#,
    ),
    ("pg_settings", r#"SELECT name, setting FROM "catalog: settings""#),
];

const INFORMATION_SCHEMA: &[(&str, &str)] = &[
    (
        "schemata",
        "SELECT current_database() AS catalog_name, nspname AS schema_name, current_user AS schema_owner
         FROM pg_catalog.pg_namespace",
    ),
    (
        "tables",
        r#"SELECT current_database() AS table_catalog, 'public' AS table_schema, name AS table_name,
             'BASE TABLE' AS table_type, 'NO' AS is_insertable_into
           FROM "catalog: streams""#,
    ),
    (
        "columns",
        r#"SELECT current_database() AS table_catalog, 'public' AS table_schema, stream AS table_name, name AS column_name,
             number AS ordinal_position, NULL::text AS column_default,
             CASE WHEN is_nullable THEN 'YES' ELSE 'NO' END AS is_nullable,
             CASE WHEN is_array THEN 'ARRAY' ELSE sql_name END AS data_type, NULL::int AS character_maximum_length,
             CASE WHEN modifier >= 0 THEN (modifier - 4) / 65536 END AS numeric_precision,
             CASE WHEN modifier >= 0 THEN (modifier - 4) % 65536 END AS numeric_scale,
             CASE WHEN type_name IN ('timestamp', 'timestamptz') THEN 6 END AS datetime_precision,
             'pg_catalog' AS udt_schema, CASE WHEN is_array THEN '_' || type_name ELSE type_name END AS udt_name,
             'NO' AS is_identity, 'NEVER' AS is_generated
           FROM "catalog: columns""#,
    ),
];

/// The relations of things that do not exist here. Clients join the first few optionally, which needs their columns.
const EMPTY_PG_CATALOG: &[(&str, &str)] = &[
    ("pg_description", "0 AS objoid, 0 AS classoid, 0 AS objsubid, '' AS description"),
    ("pg_shdescription", "0 AS objoid, 0 AS classoid, '' AS description"),
    ("pg_attrdef", "0 AS oid, 0 AS adrelid, 0 AS adnum, '' AS adbin"),
    ("pg_am", "0 AS oid, '' AS amname, '' AS amtype"),
    ("pg_tablespace", "0 AS oid, '' AS spcname"),
    ("pg_inherits", "0 AS inhrelid, 0 AS inhparent, 0 AS inhseqno, false AS inhdetachpending"),
    ("pg_collation", "0 AS oid, '' AS collname, 0 AS collnamespace"),
    (
        "pg_constraint",
        "0 AS oid, '' AS conname, 0 AS connamespace, '' AS contype, 0 AS conrelid, 0 AS contypid, 0 AS conindid,
         0 AS confrelid, [0] AS conkey, [0] AS confkey",
    ),
    ("pg_index", "0 AS indexrelid, 0 AS indrelid, false AS indisunique, false AS indisprimary, [0] AS indkey"),
    (
        "pg_depend",
        "0 AS classid, 0 AS objid, 0 AS objsubid, 0 AS refclassid, 0 AS refobjid, 0 AS refobjsubid, '' AS deptype",
    ),
    ("pg_proc", "0 AS oid, '' AS proname, 0 AS pronamespace, '' AS prokind"),
    ("pg_range", "0 AS rngtypid, 0 AS rngsubtype, 0 AS rngmultitypid"),
    ("pg_enum", "0 AS oid, 0 AS enumtypid, 0 AS enumsortorder, '' AS enumlabel"),
    ("pg_extension", "0 AS oid, '' AS extname, '' AS extversion"),
    ("pg_views", "'' AS schemaname, '' AS viewname, '' AS viewowner, '' AS definition"),
    ("pg_matviews", "'' AS schemaname, '' AS matviewname, '' AS matviewowner, '' AS definition"),
    ("pg_indexes", "'' AS schemaname, '' AS tablename, '' AS indexname, '' AS indexdef"),
    ("pg_auth_members", "0 AS roleid, 0 AS member"),
    ("pg_foreign_table", "0 AS ftrelid"),
    ("pg_opclass", "0 AS oid"),
    ("pg_partitioned_table", "0 AS partrelid"),
    ("pg_policy", "0 AS oid"),
    ("pg_publication", "0 AS oid"),
    ("pg_publication_namespace", "0 AS oid"),
    ("pg_publication_rel", "0 AS oid"),
    ("pg_rewrite", "0 AS oid"),
    ("pg_sequence", "0 AS seqrelid"),
    ("pg_statistic_ext", "0 AS oid"),
    ("pg_trigger", "0 AS oid"),
];

const EMPTY_INFORMATION_SCHEMA: &[(&str, &str)] = &[
    ("views", "'' AS table_catalog, '' AS table_schema, '' AS table_name, '' AS view_definition"),
    ("table_constraints", "'' AS constraint_name, '' AS table_schema, '' AS table_name, '' AS constraint_type"),
    ("key_column_usage", "'' AS constraint_name, '' AS table_schema, '' AS table_name, '' AS column_name"),
    ("referential_constraints", "'' AS constraint_name"),
    ("routines", "'' AS routine_schema, '' AS routine_name, '' AS routine_type"),
];

/// The query that defines a relation of the catalog. A relation of `pg_catalog` needs no schema.
pub(super) fn definition(schema: Option<&str>, name: &str) -> Option<String> {
    let (views, empty) = match schema.map(str::to_ascii_lowercase).as_deref() {
        None | Some("pg_catalog") => (PG_CATALOG, EMPTY_PG_CATALOG),
        Some("information_schema") => (INFORMATION_SCHEMA, EMPTY_INFORMATION_SCHEMA),
        _ => return None,
    };
    let find = |relations: &[(&str, &'static str)]| {
        relations.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, text)| *text)
    };
    find(views).map(str::to_owned).or_else(|| Some(format!("SELECT {} WHERE false", find(empty)?)))
}
