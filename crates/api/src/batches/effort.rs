//! What it takes to compile a regular expression, told beforehand. The compiler's own limit is on what it makes, and two kinds of
//! work make next to nothing: looking up the other case of every character of a class, where seven bytes can name all of Unicode,
//! and going through what is repeated, once for each time.

use std::convert::Infallible;

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{self, Ast, ClassSet, ClassSetItem, ClassUnicode, Flag, Flags, Visitor};
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Class, Hir, HirKind};

/// Characters that there are.
pub(super) const UNICODE: usize = char::MAX as usize + 1;

/// Characters that are looked up at most when `text` is compiled, as if case were ignored from the first `(?i)` to the end. None
/// if it is no expression.
pub(super) fn lookups(text: &str) -> usize {
    let Ok(tree) = Parser::new().parse(text) else { return 0 };
    let Ok(lookups) = ast::visit(&tree, Counting { text, ignores_case: false, lookups: 0 });
    lookups
}

/// Parts of an expression that the compiler goes through. The parser bounds how deep they are nested.
pub(super) fn steps(expression: &Hir) -> usize {
    let inside = expression.kind().subs().iter().map(steps).fold(1, usize::saturating_add);
    match expression.kind() {
        HirKind::Class(Class::Unicode(class)) => inside + class.ranges().len(),
        HirKind::Repetition(times) => inside.saturating_mul(times.max.unwrap_or(times.min).max(1) as usize),
        _ => inside,
    }
}

struct Counting<'t> {
    text: &'t str,
    ignores_case: bool,
    lookups: usize,
}

impl Visitor for Counting<'_> {
    type Output = usize;
    type Err = Infallible;

    fn finish(self) -> Result<usize, Infallible> {
        Ok(self.lookups)
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), Infallible> {
        let is_set = |flags: &Flags| flags.flag_state(Flag::CaseInsensitive) == Some(true);
        match node {
            Ast::Flags(set) => self.ignores_case |= is_set(&set.flags),
            Ast::Group(group) => self.ignores_case |= group.flags().is_some_and(is_set),
            Ast::ClassUnicode(class) if self.ignores_case => _ = self.named(class),
            Ast::ClassBracketed(class) if self.ignores_case => _ = self.set(&class.kind),
            _ => {}
        }
        Ok(())
    }
}

/// Each returns how many characters its class has at most. The parser bounds how deep classes are nested.
impl Counting<'_> {
    fn set(&mut self, set: &ClassSet) -> usize {
        // Classes within it have both cases already, and the compiler knows that until anything else joins them.
        let (width, is_done) = match set {
            ClassSet::Item(item) => (self.item(item).min(UNICODE), has_only_classes(item)),
            ClassSet::BinaryOp(both) => ((self.set(&both.lhs) + self.set(&both.rhs)).min(UNICODE), true),
        };
        if is_done { width } else { self.looked_up(width, false) }
    }

    fn item(&mut self, item: &ClassSetItem) -> usize {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) => 1,
            ClassSetItem::Range(range) => (range.start.c as usize).abs_diff(range.end.c as usize) + 1,
            ClassSetItem::Ascii(class) => self.looked_up(128, class.negated),
            ClassSetItem::Perl(_) => UNICODE,
            ClassSetItem::Unicode(class) => self.named(class),
            ClassSetItem::Bracketed(class) => {
                let width = self.set(&class.kind);
                if class.negated { UNICODE } else { width }
            }
            ClassSetItem::Union(union) => union.items.iter().map(|item| self.item(item)).sum(),
        }
    }

    fn named(&mut self, class: &ClassUnicode) -> usize {
        // With its case as it is, this takes no time.
        let found = Translator::new().translate(self.text, &Ast::class_unicode(class.clone()));
        let width = match found.as_ref().map(|found| found.kind()) {
            Ok(HirKind::Class(Class::Unicode(found))) => found.iter().map(|range| range.len()).sum(),
            // Of one character at most, or unknown.
            _ => 0,
        };
        let before_negation = if class.is_negated() { UNICODE.saturating_sub(width) } else { width };
        self.looked_up(before_negation, class.is_negated())
    }

    /// A class is negated after that.
    fn looked_up(&mut self, width: usize, is_negated: bool) -> usize {
        self.lookups += width;
        if is_negated { UNICODE } else { width }
    }
}

fn has_only_classes(item: &ClassSetItem) -> bool {
    match item {
        ClassSetItem::Ascii(_) | ClassSetItem::Unicode(_) | ClassSetItem::Bracketed(_) => true,
        ClassSetItem::Union(union) => union.items.iter().all(has_only_classes),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wide_classes_that_ignore_case_count() {
        for (text, times_unicode) in [
            (r"\p{Any}[\x00-\x{10FFFF}](?-i)\p{Any}", 0),
            (r"(?i)^[^@]+@[a-z0-9.-]+\.\pL{2,}\PL.$", 0),
            (r"(?i)(\p{Any}", 0),
            (r"(?i)\p{Any}{100}", 1),
            (r"(?i:\P{Any})(?si)\p{Any}", 2),
            (r"(?i)[\x00-\x{10FFFF}]", 1),
            (r"(?i)[a[b[c[^d]]]]", 3),
            (r"(?i)[a[:^digit:]][a\PL]", 2),
            (r"(?i)[[a][^a]][[^a]&&[^b]]", 0),
            (r"(?i)[a[^a]&&b[^b]]", 2),
        ] {
            assert_eq!(lookups(text) / UNICODE, times_unicode, "{text}");
        }
    }

    #[test]
    fn what_is_repeated_counts_each_time() {
        let steps = |text| steps(&regex_syntax::parse(text).expect("an expression"));
        assert_eq!(["[ace]", "[ace]*", "[ace]{10,}", "(?:[ace]{1,10}){10}"].map(steps), [4, 5, 50, 510]);
        assert_eq!(steps("a{4000000000}{4000000000}{4000000000}b"), usize::MAX);
    }
}
