//! Estimates the cost of compiling a regular expression before compiling it.
//!
//! The regex compiler limits only the size of its output, and two kinds of work produce almost no output: case folding
//! of character classes (seven bytes can name all of Unicode) and unrolling of counted repetitions.

use std::convert::Infallible;

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{self, Ast, ClassSet, ClassSetItem, ClassUnicode, Flag, Flags, Visitor};
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Class, Hir, HirKind};

/// Total number of code points in Unicode, and so the maximum size of a regex character class.
pub(crate) const UNICODE_CHARS: usize = char::MAX as usize + 1;

/// Upper bound on the characters that are case-folded when the regex `text` is compiled, assuming that the first `(?i)`
/// stays in force to the end. Returns 0 if `text` does not parse.
pub(crate) fn case_fold_lookups(text: &str) -> usize {
    let Ok(tree) = Parser::new().parse(text) else { return 0 };
    let Ok(lookups) = ast::visit(&tree, RegexCaseFoldCostEstimator { text, ignores_case: false, lookups: 0 });
    lookups
}

/// Number of nodes the regex compiler visits, with repetitions unrolled. The parser's nesting limit bounds the
/// recursion.
pub(crate) fn compile_steps(expression: &Hir) -> usize {
    let inside = expression.kind().subs().iter().map(compile_steps).fold(1, usize::saturating_add);
    match expression.kind() {
        HirKind::Class(Class::Unicode(class)) => inside + class.ranges().len(),
        HirKind::Repetition(times) => inside.saturating_mul(times.max.unwrap_or(times.min).max(1) as usize),
        _ => inside,
    }
}

struct RegexCaseFoldCostEstimator<'t> {
    text: &'t str,
    ignores_case: bool,
    lookups: usize,
}

impl Visitor for RegexCaseFoldCostEstimator<'_> {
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
            Ast::ClassUnicode(class) if self.ignores_case => _ = self.unicode_class(class),
            Ast::ClassBracketed(class) if self.ignores_case => _ = self.set(&class.kind),
            _ => {}
        }
        Ok(())
    }
}

/// Each method returns an upper bound on the number of characters in a regex character class. The regex parser's
/// nesting limit bounds the recursion.
impl RegexCaseFoldCostEstimator<'_> {
    fn set(&mut self, set: &ClassSet) -> usize {
        // Mirror the regex compiler: it case-folds each nested character class separately, and folds the enclosing
        // class again only if that also contains other items.
        let (width, is_folded) = match set {
            ClassSet::Item(item) => (self.item(item).min(UNICODE_CHARS), has_only_classes(item)),
            ClassSet::BinaryOp(both) => ((self.set(&both.lhs) + self.set(&both.rhs)).min(UNICODE_CHARS), true),
        };
        if is_folded { width } else { self.fold(width, false) }
    }

    fn item(&mut self, item: &ClassSetItem) -> usize {
        match item {
            ClassSetItem::Empty(_) | ClassSetItem::Literal(_) => 1,
            ClassSetItem::Range(range) => (range.start.c as usize).abs_diff(range.end.c as usize) + 1,
            ClassSetItem::Ascii(class) => self.fold(128, class.negated),
            ClassSetItem::Perl(_) => UNICODE_CHARS,
            ClassSetItem::Unicode(class) => self.unicode_class(class),
            ClassSetItem::Bracketed(class) => {
                let width = self.set(&class.kind);
                if class.negated { UNICODE_CHARS } else { width }
            }
            ClassSetItem::Union(union) => union.items.iter().map(|item| self.item(item)).sum(),
        }
    }

    fn unicode_class(&mut self, class: &ClassUnicode) -> usize {
        // Expand the regex's Unicode class (such as `\pL`) to count its characters. That is cheap without case folding.
        let found = Translator::new().translate(self.text, &Ast::class_unicode(class.clone()));
        let width = match found.as_ref().map(|found| found.kind()) {
            Ok(HirKind::Class(Class::Unicode(found))) => found.iter().map(|range| range.len()).sum(),
            // This Unicode class in the regex has at most one character or an unknown name, so it adds nothing to the
            // estimated cost of case folding.
            _ => 0,
        };
        let before_negation = if class.is_negated() { UNICODE_CHARS.saturating_sub(width) } else { width };
        self.fold(before_negation, class.is_negated())
    }

    /// Adds the cost of case-folding a regex character class of `width` characters to the estimate, and returns an
    /// upper bound on the class's size. The regex compiler folds a negated class before negating it.
    fn fold(&mut self, width: usize, is_negated: bool) -> usize {
        self.lookups += width;
        if is_negated { UNICODE_CHARS } else { width }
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
    fn only_wide_case_insensitive_classes_are_costly() {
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
            assert_eq!(case_fold_lookups(text) / UNICODE_CHARS, times_unicode, "{text}");
        }
    }

    #[test]
    fn repetition_multiplies_compile_steps() {
        let steps = |text| compile_steps(&regex_syntax::parse(text).expect("an expression"));
        assert_eq!(["[ace]", "[ace]*", "[ace]{10,}", "(?:[ace]{1,10}){10}"].map(steps), [4, 5, 50, 510]);
        assert_eq!(steps("a{4000000000}{4000000000}{4000000000}b"), usize::MAX);
    }
}
