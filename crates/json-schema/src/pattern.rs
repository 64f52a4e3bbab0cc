//! Regular expressions in a schema: JavaScript's syntax, matched in linear time, with counted
//! operations.
//!
//! `regex-syntax` parses the pattern. The matcher is a Thompson NFA simulation: it follows all
//! paths through the pattern together, one character at a time, and never backtracks.

use std::collections::HashMap;
use std::convert::Infallible;

use regex_syntax::ast::{self, Ast, ClassSetItem, Flag};
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Class, Hir, HirKind, Look};

use crate::{Budget, LimitExceeded};

/// The maximum total number of instructions in all patterns of a schema.
pub(crate) const INSTRUCTIONS_MAX: usize = 50_000;
const NESTED_MAX: u32 = 100;
/// The cost, in instructions, of compiling a named Unicode class, which has hundreds of ranges.
const NAMED_CLASS_COST: usize = 40;
/// In a case-insensitive pattern, a class is folded character by character. This many characters
/// cost one instruction.
const CHARS_PER_INSTRUCTION: usize = 1_000;

/// The characters that `\s` matches in JavaScript.
const SPACES: &str =
    r"\t-\r \x{a0}\x{1680}\x{2000}-\x{200a}\x{2028}\x{2029}\x{202f}\x{205f}\x{3000}\x{feff}";

#[derive(Debug)]
enum Instruction {
    Char(char),
    /// Matches a character in the class with this index.
    Class(usize),
    Assert(Look),
    Split(usize, usize),
    Jump(usize),
    Match,
}

/// A compiled pattern.
#[derive(Debug)]
pub(crate) struct Pattern {
    program: Vec<Instruction>,
    classes: Vec<Box<[(char, char)]>>,
    /// Whether the pattern can only match at the start of the text.
    is_anchored: bool,
}

impl Pattern {
    /// Compiles a pattern, and subtracts its instructions from `budget`.
    pub(crate) fn read(text: &str, budget: &mut usize) -> Result<Self, String> {
        let text = translated(text);
        let parsed = ast::parse::ParserBuilder::new().nest_limit(NESTED_MAX).build().parse(&text);
        let parsed = parsed.map_err(|error| error.kind().to_string())?;

        // Translating the character classes is expensive, so it is paid for in advance.
        let pattern = Self { program: Vec::new(), classes: Vec::new(), is_anchored: false };
        let mut compiler = Compiler { pattern, known: HashMap::new(), budget };
        let Ok(cost) = ast::visit(&parsed, ClassCost::default());
        compiler.take(cost)?;
        let hir = Translator::new()
            .translate(&text, &parsed)
            .map_err(|error| error.kind().to_string())?;

        compiler.pattern.is_anchored = hir.properties().look_set_prefix().contains(Look::Start);
        compiler.add(&hir)?;
        compiler.push(Instruction::Match)?;
        Ok(compiler.pattern)
    }

    /// True if the pattern matches somewhere in the text.
    ///
    /// A *thread* is an instruction at which a possible match waits for the next character. All
    /// threads advance together, and each new one starts at instruction 0.
    pub(crate) fn is_match(&self, text: &str, budget: &mut Budget) -> Result<bool, LimitExceeded> {
        budget.take(1 + self.program.len() / 8)?;
        let mut now = Threads::new(self.program.len());
        let mut next = Threads::new(self.program.len());
        let mut rest = text.chars();
        let mut before = None;

        loop {
            let after = rest.clone().next();
            // An unanchored match may start at any position.
            let may_start_here = before.is_none() || !self.is_anchored;
            if may_start_here && self.follow(&mut now, 0, (before, after), budget)? {
                return Ok(true);
            }

            let Some(char) = rest.next() else { return Ok(false) };
            if now.list.is_empty() && self.is_anchored {
                return Ok(false);
            }

            // The threads that accept this character advance. All others end.
            let around = (Some(char), rest.clone().next());
            next.clear();
            budget.take_quarters(1 + now.list.len())?;
            for &at in &now.list {
                let fits = match &self.program[at] {
                    Instruction::Char(wanted) => *wanted == char,
                    Instruction::Class(class) => is_in(&self.classes[*class], char),
                    _ => false,
                };
                if fits && self.follow(&mut next, at + 1, around, budget)? {
                    return Ok(true);
                }
            }

            std::mem::swap(&mut now, &mut next);
            before = Some(char);
        }
    }

    /// Adds all instructions that are reachable from `from` without consuming a character. Returns
    /// true if the pattern matches.
    fn follow(
        &self,
        threads: &mut Threads,
        from: usize,
        (before, after): (Option<char>, Option<char>),
        budget: &mut Budget,
    ) -> Result<bool, LimitExceeded> {
        threads.open.push(from);
        while let Some(at) = threads.open.pop() {
            budget.take_quarters(1)?;
            // Visiting each instruction once per position is what keeps the matching linear.
            if threads.seen[at] == threads.generation {
                continue;
            }
            threads.seen[at] = threads.generation;

            match &self.program[at] {
                Instruction::Char(_) | Instruction::Class(_) => threads.list.push(at),
                Instruction::Assert(assertion) if holds(*assertion, before, after) => {
                    threads.open.push(at + 1)
                }
                Instruction::Assert(_) => {}
                Instruction::Split(one, other) => threads.open.extend([*other, *one]),
                Instruction::Jump(to) => threads.open.push(*to),
                Instruction::Match => {
                    threads.open.clear();
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// The NFA threads: the instructions that wait for the next character.
struct Threads {
    list: Vec<usize>,
    /// For each instruction, the value of `generation` when it was last visited.
    seen: Vec<u32>,
    generation: u32,
    open: Vec<usize>,
}

impl Threads {
    fn new(instructions: usize) -> Self {
        Self { list: Vec::new(), seen: vec![0; instructions], generation: 1, open: Vec::new() }
    }

    fn clear(&mut self) {
        self.list.clear();
        self.generation += 1;
    }
}

fn is_in(ranges: &[(char, char)], char: char) -> bool {
    let index = ranges.partition_point(|(_, last)| *last < char);
    ranges.get(index).is_some_and(|(first, _)| *first <= char)
}

/// Whether an assertion such as `^` or `\b` holds between two characters.
fn holds(assertion: Look, before: Option<char>, after: Option<char>) -> bool {
    // As in JavaScript, words consist of ASCII characters, whatever the flags are.
    let is_word =
        |char: Option<char>| char.is_some_and(|char| char.is_ascii_alphanumeric() || char == '_');

    match assertion {
        Look::Start => before.is_none(),
        Look::End => after.is_none(),
        Look::StartLF | Look::StartCRLF => before.is_none_or(|char| char == '\n'),
        Look::EndLF | Look::EndCRLF => after.is_none_or(|char| char == '\n'),

        Look::WordAscii | Look::WordUnicode => is_word(before) != is_word(after),
        Look::WordAsciiNegate | Look::WordUnicodeNegate => is_word(before) == is_word(after),
        Look::WordStartAscii | Look::WordStartUnicode => !is_word(before) && is_word(after),
        Look::WordEndAscii | Look::WordEndUnicode => is_word(before) && !is_word(after),
        Look::WordStartHalfAscii | Look::WordStartHalfUnicode => !is_word(before),
        Look::WordEndHalfAscii | Look::WordEndHalfUnicode => !is_word(after),
    }
}

/// Estimates the cost of a pattern's classes before they are compiled, because a few bytes can name
/// every character.
#[derive(Default)]
struct ClassCost {
    cost: usize,
    /// Whether case-insensitive matching is on, here or in an earlier part of the pattern.
    folds: bool,
}

impl ClassCost {
    fn add(&mut self, chars: usize, cost: usize) {
        self.cost += if self.folds { chars / CHARS_PER_INSTRUCTION } else { cost };
    }
}

impl ast::Visitor for ClassCost {
    type Output = usize;
    type Err = Infallible;

    fn finish(self) -> Result<usize, Infallible> {
        Ok(self.cost)
    }

    fn visit_pre(&mut self, part: &Ast) -> Result<(), Infallible> {
        let flags = match part {
            Ast::Flags(set) => Some(&set.flags),
            Ast::Group(group) => group.flags(),
            _ => None,
        };
        self.folds |=
            flags.is_some_and(|flags| flags.flag_state(Flag::CaseInsensitive) == Some(true));
        if let Ast::ClassUnicode(_) = part {
            self.add(char::MAX as usize, NAMED_CLASS_COST);
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), Infallible> {
        match item {
            ClassSetItem::Unicode(_) => self.add(char::MAX as usize, NAMED_CLASS_COST),
            ClassSetItem::Bracketed(inside) if inside.negated => self.add(char::MAX as usize, 0),
            ClassSetItem::Range(range) => {
                self.add(range.end.c as usize - range.start.c as usize, 0)
            }
            _ => {}
        }
        Ok(())
    }
}

struct Compiler<'r> {
    pattern: Pattern,
    /// The indexes of compiled classes by their address, so that a repeated class is stored only
    /// once.
    known: HashMap<*const Class, usize>,
    budget: &'r mut usize,
}

impl Compiler<'_> {
    fn take(&mut self, count: usize) -> Result<(), String> {
        *self.budget = self
            .budget
            .checked_sub(count)
            .ok_or("it is too large with all repetitions and classes written out")?;
        Ok(())
    }

    fn push(&mut self, instruction: Instruction) -> Result<usize, String> {
        self.take(1)?;
        self.pattern.program.push(instruction);
        Ok(self.pattern.program.len() - 1)
    }

    fn here(&self) -> usize {
        self.pattern.program.len()
    }

    /// Appends the instructions for a part of the pattern.
    fn add(&mut self, hir: &Hir) -> Result<(), String> {
        match hir.kind() {
            HirKind::Empty => {}
            HirKind::Literal(literal) => {
                let text = std::str::from_utf8(&literal.0)
                    .map_err(|_| "it matches bytes that are not text")?;
                for char in text.chars() {
                    self.push(Instruction::Char(char))?;
                }
            }
            HirKind::Class(class) => {
                let class = self.class(class)?;
                self.push(Instruction::Class(class))?;
            }
            HirKind::Look(assertion) => {
                self.push(Instruction::Assert(*assertion))?;
            }

            HirKind::Capture(capture) => self.add(&capture.sub)?,
            HirKind::Concat(parts) => parts.iter().try_for_each(|part| self.add(part))?,
            HirKind::Alternation(choices) => self.choose(choices)?,

            // The required repeats are written out. Each costs something, even if it is empty.
            HirKind::Repetition(repetition) => {
                for _ in 0..repetition.min {
                    self.take(1)?;
                    self.add(&repetition.sub)?;
                }
                match repetition.max {
                    None => self.any_number(&repetition.sub)?,
                    Some(max) => {
                        self.at_most(&repetition.sub, max.saturating_sub(repetition.min))?
                    }
                }
            }
        }
        Ok(())
    }

    fn class(&mut self, class: &Class) -> Result<usize, String> {
        let key = std::ptr::from_ref(class);
        if let Some(known) = self.known.get(&key) {
            return Ok(*known);
        }
        let ranges: Box<[(char, char)]> = match class {
            Class::Unicode(class) => {
                class.iter().map(|range| (range.start(), range.end())).collect()
            }
            Class::Bytes(class) if class.is_ascii() => {
                class.iter().map(|range| (range.start().into(), range.end().into())).collect()
            }
            Class::Bytes(_) => return Err("it matches bytes that are not text".to_owned()),
        };
        self.pattern.classes.push(ranges);
        self.known.insert(key, self.pattern.classes.len() - 1);
        Ok(self.pattern.classes.len() - 1)
    }

    fn choose(&mut self, choices: &[Hir]) -> Result<(), String> {
        let mut ends = Vec::new();
        for (index, choice) in choices.iter().enumerate() {
            if index + 1 == choices.len() {
                self.add(choice)?;
                break;
            }
            let split = self.push(Instruction::Match)?;
            self.add(choice)?;
            ends.push(self.push(Instruction::Match)?);
            self.pattern.program[split] = Instruction::Split(split + 1, self.here());
        }
        let here = self.here();
        ends.into_iter().for_each(|end| self.pattern.program[end] = Instruction::Jump(here));
        Ok(())
    }

    fn any_number(&mut self, sub: &Hir) -> Result<(), String> {
        let split = self.push(Instruction::Match)?;
        self.add(sub)?;
        self.push(Instruction::Jump(split))?;
        self.pattern.program[split] = Instruction::Split(split + 1, self.here());
        Ok(())
    }

    fn at_most(&mut self, sub: &Hir, count: u32) -> Result<(), String> {
        let mut splits = Vec::new();
        for _ in 0..count {
            splits.push(self.push(Instruction::Match)?);
            self.add(sub)?;
        }
        let here = self.here();
        splits
            .into_iter()
            .for_each(|split| self.pattern.program[split] = Instruction::Split(split + 1, here));
        Ok(())
    }
}

/// Translates a JavaScript pattern into the syntax of `regex-syntax`, where they differ.
fn translated(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len() + 8);
    let mut chars = pattern.chars().peekable();
    let mut in_class = false;

    while let Some(char) = chars.next() {
        match char {
            '\\' => match chars.next() {
                // In JavaScript these classes are fixed, where `regex-syntax` would follow Unicode.
                Some('d') => out.push_str("[0-9]"),
                Some('D') => out.push_str("[^0-9]"),
                Some('w') => out.push_str("[0-9A-Za-z_]"),
                Some('W') => out.push_str("[^0-9A-Za-z_]"),
                Some('s') => out.push_str(&format!("[{SPACES}]")),
                Some('S') => out.push_str(&format!("[^{SPACES}]")),
                Some('b') if in_class => out.push_str(r"\x08"),
                Some('0') => out.push_str(r"\x00"),
                Some('c') if chars.peek().is_some_and(char::is_ascii_alphabetic) => {
                    let letter = chars.next().map_or(0, u32::from);
                    out.push_str(&format!(r"\x{:02x}", letter % 32));
                }
                Some(plain @ ('<' | '>')) => out.push(plain),
                Some(other) => out.extend(['\\', other]),
                None => out.push('\\'),
            },

            // `regex-syntax` would read these as a nested class, or as operations on sets.
            '[' if in_class => out.push_str(r"\["),
            '&' | '~' if in_class => out.extend(['\\', char]),
            '[' => {
                let is_negated = chars.next_if_eq(&'^').is_some();
                if chars.next_if_eq(&']').is_some() {
                    // `[]` matches nothing, and `[^]` matches any character.
                    out.push_str(if is_negated { "(?s:.)" } else { r"[^\x{0}-\x{10ffff}]" });
                } else {
                    in_class = true;
                    out.push_str(if is_negated { "[^" } else { "[" });
                }
            }
            ']' => {
                in_class = false;
                out.push(']');
            }
            char => out.push(char),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_javascript() {
        let check = |pattern: &str, text: &str, expected: bool| {
            let read = Pattern::read(pattern, &mut INSTRUCTIONS_MAX.clone())
                .unwrap_or_else(|reason| panic!("{pattern}: {reason}"));
            assert_eq!(
                read.is_match(text, &mut Budget::new(100_000)),
                Ok(expected),
                "{pattern} in {text:?}"
            );
        };
        check("", "", true);
        check("b", "abc", true);
        check("^b", "abc", false);
        check("^abc$", "abc", true);
        check("^abc$", "abcd", false);
        check("^(a|bc|)d+$", "bcddd", true);
        check("^(a|bc|)d+$", "d", true);
        check("^(a|bc|)d+$", "bd", false);
        check("^a{2,3}$", "a", false);
        check("^a{2,3}$", "aaa", true);
        check("^a{2,3}$", "aaaa", false);
        check("^(ab){2,}$", "ababab", true);
        check("^a?b*c+$", "bbc", true);
        check("^(a*)*$", "aaa", true);
        check("^(a*)*$", "aab", false);
        check(r"^\d+$", "12", true);
        check(r"^\d+$", "\u{0661}", false);
        check(r"^[\w.-]+@\w+$", "a.b-c@d", true);
        check(r"^\w$", "é", false);
        check(r"^\p{L}+$", "Größe", true);
        check(r"^\S+\s\S+$", "a\u{feff}b", true);
        check(r"\bfoo\b", "a foo.", true);
        check(r"\bfoo\b", "afoo", false);
        check(r"\Boo\b", "foo", true);
        check(r"^[^[\]]+$", "a-b", true);
        check(r"^[^[\]]+$", "a[b", false);
        check(r"^[a&&b]+$", "a&b", true);
        check(r"^\/v1\/[^/]+$", "/v1/x", true);
        check(r"^\cC$", "\u{3}", true);
        check(r"^[^]$", "\n", true);
        check("é", "café", true);
        check("(?i)^[a-f]+é$", "aFÉ", true);
    }
}
