//! Parsing, planning, and the rules in which the SQL dialect differs from DataFusion's.
//!
//! A statement passes through [`statement`], [`planner`], [`analyzer`], DataFusion's [`optimizer`] and [`ties`].

mod analyzer;
mod as_of_syntax;
mod coercion;
mod dialect;
mod expressions;
pub(crate) mod functions;
mod macros;
mod names;
mod optimizer;
mod ordering;
mod parameters;
mod planner;
mod statement;
mod synonyms;
mod syntax;
mod temporal;
mod ties;

pub(crate) use analyzer::DialectAnalyzer;
pub(crate) use functions::{MAX_NARROW_SCALE, register_functions, use_fast_picks};
pub(crate) use macros::{Macro, arguments, expand, find_macro, function_name, text};
pub(crate) use names::call;
pub(crate) use optimizer::{logical_rules, physical_rules};
pub(crate) use parameters::{declared_type, infer_types, is_untyped};
pub(crate) use planner::plan_statement;
pub(crate) use statement::{ParsedStatement, StatementKind, parse_query};
pub(crate) use ties::{OffsetColumns, break_ties};
