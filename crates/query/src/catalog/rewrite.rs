//! Replaces the names of the catalog, and the syntax that PostgreSQL clients use with them.

use std::ops::ControlFlow;

use datafusion::common::TableReference;
use datafusion::sql::sqlparser::ast::helpers::attached_token::AttachedToken;
use datafusion::sql::sqlparser::ast::{
    ArrayElemTypeDef, BinaryOperator, CaseWhen, DataType, Expr, Function, Ident, ObjectName, Query, SelectItem,
    SetExpr, Statement, TableAlias, TableFactor, Value, VisitMut as _, VisitorMut,
};

use super::base_tables::Catalog;
use super::empty::{has_one_row, remove_empty_selects, value_of_empty};
use super::functions::CATALOG_MACROS;
use super::views::definition;
use crate::engine::QueryRequest;
use crate::error::QueryError;
use crate::postgres::{PgType, SETTINGS, setting};
use crate::sql::{arguments, call, expand, find_macro, function_name, parse_query, text};

/// Returns the name in a reference that can mean a stream: one without a schema, or in `public` of any database.
pub(crate) fn stream_name(reference: &TableReference) -> Option<&str> {
    reference.schema().is_none_or(|name| name.eq_ignore_ascii_case("public")).then(|| reference.table())
}

pub(crate) fn is_catalog_relation(reference: &TableReference) -> bool {
    definition(reference.schema(), reference.table()).is_some()
}

/// Rewrites `statement` so that it names only streams and base tables. An unqualified name for which
/// `is_taken` holds is not looked up in the catalog.
pub(crate) fn rewrite_for_catalog(
    statement: &mut Statement,
    catalog: &Catalog,
    request: &QueryRequest,
    is_taken: &dyn Fn(&str) -> bool,
    is_aggregate: &dyn Fn(&str) -> bool,
) -> Result<(), QueryError> {
    let mut rewriter = CatalogRewriter { catalog, request, is_taken, is_aggregate, has_views: false };
    statement.visit(&mut rewriter).break_value().map_or(Ok(()), Err)
}

struct CatalogRewriter<'a> {
    catalog: &'a Catalog,
    request: &'a QueryRequest,
    is_taken: &'a dyn Fn(&str) -> bool,
    is_aggregate: &'a dyn Fn(&str) -> bool,
    /// Whether a relation of the catalog has been found.
    has_views: bool,
}

fn flow(result: Result<(), QueryError>) -> ControlFlow<QueryError> {
    result.map_or_else(ControlFlow::Break, ControlFlow::Continue)
}

fn string(text: &str) -> Expr {
    Expr::value(Value::SingleQuotedString(text.to_owned()))
}

fn number(value: Option<i64>) -> Expr {
    Expr::value(value.map_or(Value::Null, |value| Value::Number(value.to_string(), false)))
}

fn is_schema(name: &Ident) -> bool {
    ["public", "pg_catalog", "information_schema"].iter().any(|schema| name.value.eq_ignore_ascii_case(schema))
}

/// Returns the last part of a name such as `public."a.b"`.
fn unqualified(name: &str) -> &str {
    let name =
        ["public.", "\"public\".", "pg_catalog."].iter().find_map(|schema| name.strip_prefix(schema)).unwrap_or(name);
    name.trim_matches('"')
}

impl VisitorMut for CatalogRewriter<'_> {
    type Break = QueryError;

    fn pre_visit_table_factor(&mut self, table: &mut TableFactor) -> ControlFlow<QueryError> {
        flow(self.replace_table(table))
    }

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<QueryError> {
        if self.has_views { flow(remove_empty_selects(query, self.is_aggregate)) } else { ControlFlow::Continue(()) }
    }

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<QueryError> {
        // Grafana splits the search path with functions in `FROM` that only PostgreSQL has. The path is always the same.
        if let Expr::InSubquery { expr: schema, subquery, negated } = expr
            && subquery.to_string().contains("string_to_array(current_setting('search_path')")
        {
            *expr = Expr::InList { expr: schema.clone(), list: vec![string("public")], negated: *negated };
        }
        // psql lists storage options, column privileges and policies in the same way. There are none.
        if let Expr::Function(function) = expr
            && function.name.to_string() == "pg_catalog.array_to_string"
            && ["reloptions", "attacl", "pg_policy"].iter().any(|column| function.to_string().contains(column))
        {
            *expr = string("");
        }
        ControlFlow::Continue(())
    }

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<QueryError> {
        flow(self.replace_expr(expr))
    }
}

impl CatalogRewriter<'_> {
    fn replace_table(&mut self, table: &mut TableFactor) -> Result<(), QueryError> {
        let TableFactor::Table { name, alias, args, .. } = table else { return Ok(()) };
        let parts: Vec<Ident> = name.0.iter().filter_map(|part| part.as_ident().cloned()).collect();
        let (schema, relation) = match &parts[..] {
            [relation] => (None, relation),
            [.., schema, relation] => (Some(schema), relation),
            _ => return Ok(()),
        };
        let is_free = args.is_none() && (schema.is_some() || !(self.is_taken)(&relation.value));
        let own = TableAlias { explicit: true, name: relation.clone(), columns: Vec::new(), at: None };
        match definition(schema.map(|it| it.value.as_str()), &relation.value).filter(|_| is_free) {
            Some(query) => {
                let alias = alias.take().or(Some(own));
                *table = TableFactor::Derived { lateral: false, subquery: parse_query(&query)?, alias, sample: None };
                self.has_views = true;
            }
            None if args.is_some() && schema.is_some_and(is_schema) => *name = ObjectName::from(vec![relation.clone()]),
            // The schema stays, since it distinguishes a stream from a common table expression.
            None if schema.is_some() => drop(alias.get_or_insert(own)),
            None => {}
        }
        Ok(())
    }

    fn replace_expr(&self, expr: &mut Expr) -> Result<(), QueryError> {
        if let Some(value) = value_of_empty(expr).filter(|_| self.has_views) {
            *expr = Expr::value(value);
        }
        match expr {
            Expr::CompoundIdentifier(parts) if parts.len() > 2 && is_schema(&parts[0]) => drop(parts.remove(0)),
            Expr::Identifier(name)
                if name.quote_style.is_none() && name.value.eq_ignore_ascii_case("current_schema") =>
            {
                *expr = string("public");
            }
            Expr::Value(literal) => {
                if let Value::EscapedStringLiteral(text) = &literal.value {
                    *expr = string(text);
                }
            }
            // Text is compared by its bytes, as in these collations.
            Expr::Collate { expr: value, collation }
                if matches!(unqualified(&collation.to_string()), "default" | "C") =>
            {
                *expr = (**value).clone();
            }
            Expr::Subquery(query) if self.has_views => self.aggregate_lookup(query),
            Expr::BinaryOp { left, op, right } => replace_operator(left, op, right),
            Expr::Cast { expr: value, data_type, .. } => {
                if let Some(replacement) = self.replace_cast(value, data_type)? {
                    *expr = replacement;
                }
            }
            Expr::Function(function) => {
                if let Some(replacement) = self.replace_call(function)? {
                    *expr = replacement;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// The planner takes a correlated subquery only if it aggregates. A lookup by OID has at most one row anyway.
    fn aggregate_lookup(&self, query: &mut Query) {
        if let SetExpr::Select(select) = &mut *query.body
            && let Some(Expr::BinaryOp { left, op: BinaryOperator::Eq, right }) = &select.selection
            && [left, right].iter().any(|operand| column_name(operand) == Some("oid"))
            && !has_one_row(select, self.is_aggregate)
            && let [SelectItem::UnnamedExpr(value) | SelectItem::ExprWithAlias { expr: value, .. }] =
                &mut select.projection[..]
        {
            *value = call("max", [value.clone()]);
        }
    }

    fn replace_call(&self, function: &mut Function) -> Result<Option<Expr>, QueryError> {
        if function.name.0.len() == 2 && function.name.0[0].as_ident().is_some_and(is_schema) {
            function.name.0.remove(0);
        }
        let constant = arguments(function).first().and_then(|argument| text(argument));
        Ok(Some(match (function_name(function).as_str(), constant) {
            ("current_user" | "session_user" | "user" | "pg_get_userbyid", _) => string(&self.request.user),
            ("current_database" | "current_catalog", _) => string(&self.request.database),
            ("current_setting", Some(name)) => match setting(name) {
                Some((_, value)) => string(value),
                None if arguments(function).len() > 1 => Expr::value(Value::Null),
                None => return Err(QueryError::Invalid(format!("unrecognized configuration parameter {name:?}"))),
            },
            ("current_setting", None) if let [name, ..] = arguments(function)[..] => {
                let cases = SETTINGS.iter().map(|(known, value, _)| CaseWhen {
                    condition: string(&known.to_ascii_lowercase()),
                    result: string(value),
                });
                Expr::Case {
                    case_token: AttachedToken::empty(),
                    end_token: AttachedToken::empty(),
                    operand: Some(Box::new(call("lower", [name.clone()]))),
                    conditions: cases.collect(),
                    else_result: None,
                }
            }
            ("to_regclass", Some(name)) => number(self.catalog.oid_of(unqualified(name))),
            ("to_regtype", Some(name)) => number(PgType::from_name(unqualified(name)).map(|it| it.oid().into())),
            _ => return find_macro(CATALOG_MACROS, function).map(|body| expand(body, function)).transpose(),
        }))
    }

    /// Changes a type that only PostgreSQL has, or returns the value of the cast. A name that is cast to an OID alias
    /// becomes the OID, and an OID becomes the name.
    fn replace_cast(&self, value: &Expr, data_type: &mut DataType) -> Result<Option<Expr>, QueryError> {
        if let DataType::Array(ArrayElemTypeDef::SquareBracket(item, _)) = data_type {
            return self.replace_cast(&Expr::value(Value::Null), item).map(|_| None);
        }
        let name = data_type.to_string().to_ascii_lowercase();
        *data_type = match (unqualified(&name), text(value).map(unqualified)) {
            ("regclass", Some(relation)) => {
                let own = definition(None, relation).map(|_| 0).or_else(|| relation.parse().ok());
                let oid = self
                    .catalog
                    .oid_of(relation)
                    .or(own)
                    .ok_or_else(|| QueryError::UnknownTable(relation.to_owned()))?;
                return Ok(Some(number(Some(oid))));
            }
            // A parameter that is not bound yet must not be taken for a number.
            ("regclass", None) if matches!(value, Expr::Value(literal) if matches!(literal.value, Value::Placeholder(_))) =>
            {
                return Ok(Some(number(None)));
            }
            ("regtype", Some(name)) => return Ok(Some(number(PgType::from_name(name).map(|it| it.oid().into())))),
            ("regtype", None) => return Ok(Some(call("format_type", [value.clone(), number(None)]))),
            ("regproc", Some(routine)) => return Ok(Some(string(routine))),
            ("oid" | "regclass" | "int8", _) => DataType::BigInt(None),
            ("int2" | "int4", _) if name.contains('.') => DataType::Integer(None),
            ("name" | "regproc" | "json" | "jsonb" | "bpchar", _) => DataType::Text,
            ("char" | "text" | "varchar", _) if name.contains(['.', '"']) => DataType::Text,
            _ => return Ok(None),
        };
        Ok(None)
    }
}

fn column_name(expr: &Expr) -> Option<&str> {
    match expr {
        Expr::CompoundIdentifier(parts) => parts.last().map(|name| name.value.as_str()),
        Expr::Identifier(name) => Some(&name.value),
        _ => None,
    }
}

fn replace_operator(left: &Expr, operator: &mut BinaryOperator, right: &mut Expr) {
    if let BinaryOperator::PGCustomBinaryOperator(parts) = operator {
        *operator = match parts.last().map(String::as_str) {
            Some("~") => BinaryOperator::PGRegexMatch,
            Some("!~") => BinaryOperator::PGRegexNotMatch,
            Some("=") => BinaryOperator::Eq,
            _ => return,
        };
    }
    // The routines of a type are text here. In PostgreSQL they are also OIDs, of which 0 stands for none.
    if matches!(column_name(left), Some("typreceive" | "typsend")) && *right == number(Some(0)) {
        *right = string("-");
    }
}
