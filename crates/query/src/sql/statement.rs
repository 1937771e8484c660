//! Parses one read-only statement, and makes its identifiers case-insensitive.

use std::collections::HashMap;

use datafusion::execution::SessionState;
use datafusion::sql::parser::Statement as DataFusionStatement;
use datafusion::sql::sqlparser::ast::{Expr, Ident, Query, SelectItem, SetExpr, Statement};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan, Tokenizer, Whitespace, Word};

use super::as_of_syntax::AS_OF_EXAMPLE;
use super::dialect::StreamDialect;
use super::macros::expand_macros;
use super::parameters::{bind, count_parameters};
use super::syntax::rewrite_syntax;
use crate::catalog::rewrite_for_catalog;
use crate::engine::QueryRequest;
use crate::error::QueryError;
use crate::postgres::PgType;
use crate::sandbox;
use crate::tables::QueryTables;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatementKind {
    /// A query, or the `EXPLAIN` of one.
    Query,
    Describe,
    ShowTables,
}

/// A statement that is read-only and within the limits on size and nesting.
pub(crate) struct ParsedStatement {
    tokens: Vec<TokenWithSpan>,
    statement: DataFusionStatement,
    kind: StatementKind,
    parameter_count: usize,
}

impl ParsedStatement {
    pub(crate) fn parse(sql: &str) -> Result<Self, QueryError> {
        sandbox::check_length(sql)?;
        // Editors on Windows begin a file with a byte order mark.
        let sql = sql.trim_start_matches('\u{feff}');
        let tokens = Tokenizer::new(&StreamDialect, sql).tokenize_with_location();
        let tokens = tokens.map_err(|error| syntax_error(error.into()))?;
        sandbox::check_tokens(&tokens)?;
        check_numbers(&tokens)?;
        let statement = parse_tokens(tokens.clone()).map_err(|error| explain_as_of(error, &tokens))?;
        let kind = match &statement {
            Statement::Query(_) => StatementKind::Query,
            Statement::Explain { statement, .. } if matches!(**statement, Statement::Query(_)) => StatementKind::Query,
            Statement::ExplainTable { .. } => StatementKind::Describe,
            Statement::ShowTables { .. } if statement.to_string() == "SHOW TABLES" => StatementKind::ShowTables,
            _ => return Err(read_only_error()),
        };
        sandbox::check_syntax_tree(&statement)?;
        let parameter_count = count_parameters(&statement)?;
        Ok(Self { tokens, statement: DataFusionStatement::Statement(Box::new(statement)), kind, parameter_count })
    }

    pub(crate) fn parameter_count(&self) -> usize {
        self.parameter_count
    }

    /// Whether the statement has one of these words, in any case.
    pub(crate) fn mentions(&self, words: &[&str]) -> bool {
        let is_wanted = |word: &Word| words.iter().any(|wanted| word.value.eq_ignore_ascii_case(wanted));
        self.tokens.iter().any(|token| matches!(&token.token, Token::Word(word) if is_wanted(word)))
    }

    /// Whether a select list has `*` or `table.*`.
    pub(crate) fn has_wildcard(&self) -> bool {
        let tokens = self.tokens.iter().map(|it| &it.token).filter(|token| !matches!(token, Token::Whitespace(_)));
        tokens.collect::<Vec<_>>().array_windows().any(|pair| match pair {
            [Token::Mul, Token::Comma] => true,
            [Token::Mul, Token::Word(word)] => {
                [Keyword::FROM, Keyword::EXCLUDE, Keyword::EXCEPT, Keyword::REPLACE].contains(&word.keyword)
            }
            _ => false,
        })
    }

    pub(crate) fn kind(&self) -> StatementKind {
        self.kind
    }

    /// Whether the statement lacks the hint `/*+ unoptimized */`.
    pub(crate) fn is_optimized(&self) -> bool {
        !self.tokens.iter().any(|token| {
            matches!(&token.token, Token::Whitespace(Whitespace::MultiLineComment(text)) if text.trim() == "+ unoptimized")
        })
    }

    pub(crate) fn statement(&self) -> &DataFusionStatement {
        &self.statement
    }

    /// Returns the statement as DataFusion can plan it. Without `inferred` types, it keeps its untyped placeholders.
    pub(crate) fn rewrite(
        &self,
        tables: &QueryTables,
        request: &QueryRequest,
        inferred: Option<&HashMap<usize, PgType>>,
        state: &SessionState,
    ) -> Result<DataFusionStatement, QueryError> {
        let mut statement = parse_tokens(self.with_spellings(&tables.spellings(), tables.reads_catalog))?;
        if let Statement::Query(query) = &mut statement {
            name_columns(&mut query.body);
        }
        bind(&mut statement, &request.parameters, inferred)?;
        let is_taken = |name: &str| !tables.reads_catalog || tables.streams.iter().any(|table| table.name() == name);
        let is_aggregate = |name: &str| state.aggregate_functions().contains_key(name);
        rewrite_for_catalog(&mut statement, &tables.catalog, request, &is_taken, &is_aggregate)?;
        expand_macros(&mut statement)?;
        rewrite_syntax(&mut statement, state)?;
        Ok(DataFusionStatement::Statement(Box::new(statement)))
    }

    /// Returns the tokens with one spelling per identifier, since DataFusion compares names exactly.
    ///
    /// `names` are the tables' and columns' own names. An identifier that matches only one of them, ignoring case,
    /// gets that spelling. One that matches several stays as it is. Any other gets the spelling of its first use.
    /// With `folds_case`, as in PostgreSQL, any other is in lower case unless it is quoted.
    fn with_spellings(&self, names: &[String], folds_case: bool) -> Vec<TokenWithSpan> {
        let mut spellings: HashMap<String, Option<String>> = HashMap::new();
        for name in names {
            let spelling = spellings.entry(name.to_ascii_lowercase()).or_insert_with(|| Some(name.clone()));
            spelling.take_if(|known| known != name);
        }
        // A quoted identifier such as `"Close"` determines the spelling even if it is not the first use.
        for token in &self.tokens {
            if let Token::Word(word) = &token.token
                && word.quote_style.is_some()
                && !folds_case
            {
                spellings.entry(word.value.to_ascii_lowercase()).or_insert_with(|| Some(word.value.clone()));
            }
        }
        let mut tokens = self.tokens.clone();
        for token in &mut tokens {
            let Token::Word(word) = &mut token.token else { continue };
            let key = word.value.to_ascii_lowercase();
            // Keywords are not recorded, so that the `COUNT` of `COUNT(*) AS count` does not respell the alias.
            let is_keyword = word.keyword != Keyword::NoKeyword;
            match spellings.get(&key) {
                Some(Some(spelling)) => word.value.clone_from(spelling),
                Some(None) => {}
                None if folds_case && word.quote_style.is_some() => {}
                None if is_keyword || folds_case => word.value = key,
                None => drop(spellings.insert(key, Some(word.value.clone()))),
            }
        }
        tokens
    }
}

/// Parses a query that is part of the engine.
pub(crate) fn parse_query(sql: &str) -> Result<Box<Query>, QueryError> {
    Parser::new(&StreamDialect).try_with_sql(sql).and_then(|mut parser| parser.parse_query()).map_err(syntax_error)
}

/// Parses an expression that is part of the engine.
pub(super) fn parse_expr(sql: &str) -> Result<Expr, QueryError> {
    Parser::new(&StreamDialect).try_with_sql(sql).and_then(|mut parser| parser.parse_expr()).map_err(syntax_error)
}

/// Refuses `10k`, which the parser would read as a number and an alias.
fn check_numbers(tokens: &[TokenWithSpan]) -> Result<(), QueryError> {
    for [first, second] in tokens.array_windows() {
        let text = match (&first.token, &second.token) {
            (Token::Number(..), Token::Word(word)) if word.quote_style.is_none() => format!("{first}{second}"),
            (Token::Number(_, true), _) => first.to_string(),
            _ => continue,
        };
        return Err(QueryError::Invalid(format!("syntax error: {text:.40} is not a number{}", first.span.start)));
    }
    Ok(())
}

/// Adds the syntax of an as-of join to the error of a statement that has another dialect's.
fn explain_as_of(error: QueryError, tokens: &[TokenWithSpan]) -> QueryError {
    let words =
        tokens.iter().filter_map(|token| if let Token::Word(word) = &token.token { Some(word.keyword) } else { None });
    let words: Vec<Keyword> = words.collect();
    let count = |wanted: Keyword| words.iter().filter(|word| **word == wanted).count();
    let has_side = words
        .array_windows()
        .any(|pair| matches!(pair, [Keyword::ASOF, Keyword::LEFT] | [Keyword::LEFT, Keyword::ASOF]));
    if has_side || count(Keyword::ASOF) > count(Keyword::MATCH_CONDITION) {
        return QueryError::Invalid(format!("syntax error: write {AS_OF_EXAMPLE}, which keeps every left row"));
    }
    error
}

fn read_only_error() -> QueryError {
    QueryError::Invalid("SQL is read-only: expected SELECT, EXPLAIN SELECT, DESCRIBE or SHOW TABLES".to_owned())
}

fn parse_tokens(tokens: Vec<TokenWithSpan>) -> Result<Statement, QueryError> {
    let mut parser = Parser::new(&StreamDialect).with_tokens_with_locations(tokens);
    let statement = parser.parse_statement().map_err(syntax_error)?;
    let has_semicolon = parser.consume_token(&Token::SemiColon);
    let next = parser.peek_token();
    match next.token {
        Token::EOF => Ok(statement),
        _ if has_semicolon => Err(QueryError::Invalid("expected exactly one statement".to_owned())),
        _ => parser.expected("end of statement", next).map_err(syntax_error),
    }
}

fn syntax_error(error: ParserError) -> QueryError {
    QueryError::Invalid(match error {
        ParserError::TokenizerError(reason) | ParserError::ParserError(reason) => format!("syntax error: {reason}"),
        ParserError::RecursionLimitExceeded => "the statement is nested too deeply".to_owned(),
    })
}

/// Names the result columns that have no alias by their SQL text, in place of names like `t.price * Int64(2)`.
fn name_columns(body: &mut SetExpr) {
    match body {
        SetExpr::SetOperation { left, .. } => name_columns(left),
        SetExpr::Select(select) => {
            let mut repeats: HashMap<String, usize> = HashMap::new();
            for item in &mut select.projection {
                if let SelectItem::UnnamedExpr(expr) = item
                    && !matches!(expr, Expr::Identifier(_) | Expr::CompoundIdentifier(_))
                {
                    let mut name = expr.to_string();
                    if let repeat @ 1.. = *repeats.entry(name.clone()).and_modify(|count| *count += 1).or_default() {
                        name = format!("{name}_{repeat}");
                    }
                    *item = SelectItem::ExprWithAlias { alias: Ident::with_quote('"', name), expr: expr.clone() };
                }
            }
        }
        _ => {}
    }
}
