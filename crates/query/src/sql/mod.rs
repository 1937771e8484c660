//! Parsing, planning, and the rules in which the SQL dialect differs from DataFusion's.
//!
//! A statement passes through [`statement`], [`planner`], [`analyzer`], DataFusion's [`optimizer`] and [`ties`].

mod analyzer;
mod coercion;
mod dialect;
mod expressions;
mod functions;
mod names;
mod optimizer;
mod ordering;
mod planner;
mod statement;
mod synonyms;
mod syntax;
mod temporal;
mod ties;

pub(crate) use analyzer::DialectAnalyzer;
pub(crate) use functions::{MAX_NARROW_SCALE, register_functions};
pub(crate) use optimizer::{logical_rules, physical_rules};
pub(crate) use planner::plan_statement;
pub(crate) use statement::{ParsedStatement, StatementKind};
pub(crate) use ties::break_ties;
