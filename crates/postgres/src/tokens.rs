//! Splits text into statements, and reads the words of the statements that a session handles itself.

use sqlparser::dialect::PostgreSqlDialect;
use sqlparser::tokenizer::{Location, Token, Tokenizer};

use crate::error::{PgError, Result, SYNTAX_ERROR};

/// A token that is neither white space nor a comment, and the position of its first byte.
struct Lexeme {
    token: Token,
    start: usize,
}

/// The unread tokens of one statement.
pub(crate) struct Words<'a> {
    /// The text of all statements.
    text: &'a str,
    /// The positions in `text` of this statement, with its comments.
    start: usize,
    end: usize,
    /// Last first.
    lexemes: Vec<Lexeme>,
}

/// Returns the statements of `text` that are not empty.
pub(crate) fn split(text: &str) -> Result<Vec<Words<'_>>> {
    let tokens = Tokenizer::new(&PostgreSqlDialect {}, text).tokenize_with_location();
    let tokens = tokens.map_err(|error| PgError::new(SYNTAX_ERROR, format!("syntax error: {error}")))?;
    let mut characters = text.chars();
    let mut location = Location::new(1, 1);
    let mut statements = vec![Words { text, start: 0, end: text.len(), lexemes: Vec::new() }];
    for token in tokens {
        while location < token.span.start
            && let Some(character) = characters.next()
        {
            location = match character {
                '\n' => Location::new(location.line + 1, 1),
                _ => Location::new(location.line, location.column + 1),
            };
        }
        let start = text.len() - characters.as_str().len();
        let Some(statement) = statements.last_mut() else { break };
        match token.token {
            Token::Whitespace(_) => {}
            Token::SemiColon => {
                statement.end = start;
                statements.push(Words { text, start: start + 1, end: text.len(), lexemes: Vec::new() });
            }
            token => statement.lexemes.push(Lexeme { token, start }),
        }
    }
    statements.retain(|statement| !statement.lexemes.is_empty());
    statements.iter_mut().for_each(|statement| statement.lexemes.reverse());
    Ok(statements)
}

impl<'a> Words<'a> {
    pub(crate) fn statement(&self) -> &'a str {
        &self.text[self.start..self.end]
    }

    fn position(&self) -> usize {
        self.lexemes.last().map_or(self.end, |next| next.start)
    }

    /// Returns the unread text.
    pub(crate) fn rest(&self) -> &'a str {
        &self.text[self.position()..self.end]
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lexemes.is_empty()
    }

    /// Reads the keywords in `phrase`, which are separated by spaces, if they come next.
    pub(crate) fn take(&mut self, phrase: &str) -> bool {
        let mut next = self.lexemes.iter().rev();
        let is_match = phrase.split(' ').all(|keyword| match next.next().map(|next| &next.token) {
            Some(Token::Word(word)) => word.quote_style.is_none() && word.value.eq_ignore_ascii_case(keyword),
            Some(Token::SingleQuotedString(_)) | None => false,
            Some(symbol) => symbol.to_string() == keyword,
        });
        if is_match {
            self.lexemes.truncate(next.len());
        }
        is_match
    }

    pub(crate) fn take_any(&mut self, phrases: &[&str]) -> bool {
        phrases.iter().any(|phrase| self.take(phrase))
    }

    pub(crate) fn require(&mut self, phrase: &str) -> Result<()> {
        if self.take(phrase) { Ok(()) } else { Err(self.unexpected()) }
    }

    pub(crate) fn expect_end(&self) -> Result<()> {
        if self.is_empty() { Ok(()) } else { Err(self.unexpected()) }
    }

    pub(crate) fn unexpected(&self) -> PgError {
        PgError::new(SYNTAX_ERROR, format!("syntax error at {:?}", self.rest().chars().take(40).collect::<String>()))
    }

    /// Reads a name, a string or a number. An unquoted name is returned in lower case.
    pub(crate) fn value(&mut self) -> Result<String> {
        let sign = if self.take("-") { "-" } else { "" };
        let value = match self.lexemes.last().map(|next| &next.token) {
            Some(Token::Word(word)) if word.quote_style.is_none() => word.value.to_ascii_lowercase(),
            Some(Token::Word(word)) => word.value.clone(),
            Some(Token::SingleQuotedString(text) | Token::EscapedStringLiteral(text) | Token::Number(text, _)) => {
                text.clone()
            }
            _ => return Err(self.unexpected()),
        };
        self.lexemes.pop();
        Ok(format!("{sign}{value}"))
    }

    pub(crate) fn take_number(&mut self) -> Option<u64> {
        let Token::Number(digits, _) = &self.lexemes.last()?.token else { return None };
        let number = digits.parse().ok()?;
        self.lexemes.pop();
        Some(number)
    }

    /// Reads a name with dots, and returns it as it is written.
    pub(crate) fn dotted_name(&mut self) -> Result<&'a str> {
        let start = self.position();
        self.value()?;
        while self.take(".") {
            self.value()?;
        }
        Ok(self.text[start..self.position()].trim_end())
    }

    /// Reads parentheses if they come next, and returns the text between them.
    pub(crate) fn parenthesized(&mut self) -> Result<Option<&'a str>> {
        let start = self.position() + 1;
        if !self.take("(") {
            return Ok(None);
        }
        let mut depth = 1;
        while let Some(Lexeme { token, start: end }) = self.lexemes.pop() {
            depth += i32::from(token == Token::LParen) - i32::from(token == Token::RParen);
            if depth == 0 {
                return Ok(Some(&self.text[start..end]));
            }
        }
        Err(self.unexpected())
    }
}
