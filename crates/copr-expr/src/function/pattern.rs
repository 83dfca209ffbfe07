//! Compiles regular expressions, and bounds the time and memory of a search.
//!
//! A search cannot be interrupted, and takes up to one step for each pair of a text byte and an NFA state. If that product is
//! within [`limits::STEPS`], the library chooses its fastest engine. Otherwise only the lazy DFA runs. It takes one step per byte
//! for most patterns, and gives up if it keeps building new states. So 50 words are found in a megabyte of text, but
//! `[01]*1[01]{999}x` fails on a megabyte of random bits.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::fmt::Display;

use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::captures::Captures;
use regex_automata::util::iter::Searcher;
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input, Match, hybrid, meta};
use regex_syntax::hir::{Hir, HirKind};

use crate::context::too_many_steps;
use crate::error::{code, excerpt};
use crate::expression::Prepared;
use crate::{Context, Error, Result, limits};

/// The size of the largest parsed Unicode class, such as `\pL`, rounded up.
const UNICODE_CLASS_BYTES: usize = 8 << 10;
/// The lazy DFA may fill its cache this often before it has to be efficient.
const CACHE_FILLS: usize = 3;

#[derive(Clone)]
pub struct Pattern {
    source: String,
    syntax: syntax::Config,
    regex: meta::Regex,
    /// The estimated number of NFA states.
    states: usize,
    /// Grows during searches.
    cache: RefCell<meta::Cache>,
    /// The part of the cache that already counts towards the memory of the request.
    counted_bytes: Cell<usize>,
}

/// The searches in one text.
pub struct Search<'a> {
    pattern: Cow<'a, Pattern>,
    searcher: Searcher<'a>,
    /// Present if the worst case exceeds the step limit.
    dfa: Option<Box<(hybrid::regex::Regex, hybrid::regex::Cache)>>,
}

impl Pattern {
    /// Compiles a pattern in the library's syntax. Only with `has_groups` does it record the positions of groups.
    pub fn compile(ctx: &mut Context, source: String, syntax: syntax::Config, has_groups: bool) -> Result<Pattern> {
        ctx.poll(limits::REGEXP_COMPILED_BYTES)?;
        let classes = source.matches(r"\p").count() + source.matches(r"\P").count();
        ctx.check_memory(classes * UNICODE_CLASS_BYTES)?;
        let hir = syntax::parse_with(&source, &syntax).map_err(error)?;
        let config = meta::Config::new()
            .nfa_size_limit(Some(limits::REGEXP_COMPILED_BYTES))
            .which_captures(if has_groups {
                WhichCaptures::All
            } else {
                WhichCaptures::Implicit
            });
        let regex = meta::Builder::new().configure(config).build_from_hir(&hir);
        let regex = regex.map_err(|failure| match failure.size_limit() {
            Some(limit) => error(format_args!("Compiled regex exceeds size limit of {limit} bytes.")),
            None => error(failure),
        })?;
        // The slowest engine allocates the positions of all groups for every NFA state.
        ctx.check_memory(regex.memory_usage().saturating_mul(regex.group_info().all_group_len()))?;
        Ok(Pattern {
            source,
            syntax,
            states: states(&hir),
            cache: RefCell::new(regex.create_cache()),
            counted_bytes: Cell::new(0),
            regex,
        })
    }

    fn lazy_dfa(&self) -> Result<hybrid::regex::Regex> {
        // Building a DFA state takes up to `states` steps, so the search stays linear while each serves that many bytes.
        let dfa = hybrid::dfa::Config::new()
            .minimum_cache_clear_count(Some(CACHE_FILLS))
            .minimum_bytes_per_state(Some(self.states));
        hybrid::regex::Builder::new()
            .syntax(self.syntax)
            .thompson(thompson::Config::new().which_captures(WhichCaptures::None))
            .dfa(dfa)
            .build(&self.source)
            .map_err(|_| too_many_steps())
    }
}

impl Prepared for Pattern {
    fn heap_bytes(&self) -> usize {
        self.source.len() + self.regex.memory_usage()
    }
}

impl<'a> Search<'a> {
    pub fn new(ctx: &mut Context, pattern: Cow<'a, Pattern>, text: &'a str) -> Result<Search<'a>> {
        let worst_case = pattern.states.saturating_mul(text.len());
        ctx.poll(worst_case)?;
        let dfa = (worst_case > limits::STEPS).then(|| pattern.lazy_dfa()).transpose()?;
        Ok(Search {
            pattern,
            searcher: Searcher::new(Input::new(text)),
            dfa: dfa.map(|dfa| {
                let cache = dfa.create_cache();
                Box::new((dfa, cache))
            }),
        })
    }

    pub fn matches(mut self, ctx: &mut Context) -> Result<bool> {
        let input = self.searcher.input().clone().earliest(true);
        let end = match self.dfa.as_deref_mut() {
            Some((dfa, cache)) => dfa.forward().try_search_fwd(cache.forward_mut(), &input),
            None => Ok(self
                .pattern
                .regex
                .search_half_with(&mut self.pattern.cache.borrow_mut(), &input)),
        };
        self.count_cache(ctx)?;
        Ok(end.map_err(|_| too_many_steps())?.is_some())
    }

    /// Returns the next match that does not overlap the previous one.
    pub fn next_match(&mut self, ctx: &mut Context) -> Result<Option<Match>> {
        // Each search can scan all the remaining text.
        ctx.poll(self.searcher.input().get_span().len())?;
        let found = self.searcher.try_advance(|input| match self.dfa.as_deref_mut() {
            Some((dfa, cache)) => dfa.try_search(cache, input),
            None => Ok(self.pattern.regex.search_with(&mut self.pattern.cache.borrow_mut(), input)),
        });
        self.count_cache(ctx)?;
        found.map_err(|_| too_many_steps())
    }

    /// Returns the positions of the groups of a match. A DFA cannot find them, so the worst case must fit the limit.
    pub fn groups(&self, ctx: &mut Context, found: Match) -> Result<Captures> {
        let worst_case = self.pattern.states.saturating_mul(found.len());
        if worst_case > limits::STEPS {
            return Err(too_many_steps());
        }
        ctx.poll(worst_case)?;
        let input = self.searcher.input().clone().span(found.span()).anchored(Anchored::Yes);
        let Pattern { regex, cache, .. } = &*self.pattern;
        let mut groups = regex.create_captures();
        regex.search_captures_with(&mut cache.borrow_mut(), &input, &mut groups);
        self.count_cache(ctx).map(|()| groups)
    }

    /// Counts the growth of a cache that outlives this row.
    fn count_cache(&self, ctx: &mut Context) -> Result<()> {
        let Cow::Borrowed(pattern) = self.pattern else { return Ok(()) };
        let growth = pattern
            .cache
            .borrow()
            .memory_usage()
            .saturating_sub(pattern.counted_bytes.get());
        pattern.counted_bytes.update(|counted| counted + growth);
        ctx.retain(growth)
    }
}

pub fn error(reason: impl Display) -> Error {
    // The library's syntax errors have several lines, and the reason is on the last.
    let reason = excerpt(&reason.to_string().lines().last().unwrap_or_default());
    Error::new(code::REGEXP, format!("Got error '{reason}' from regexp"))
}

/// Estimates the size of a pattern's automaton, in which counted repetitions are written out.
fn states(pattern: &Hir) -> usize {
    let inner = pattern.kind().subs().iter().map(states).fold(0, usize::saturating_add).max(1);
    match pattern.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Repetition(repetition) => inner.saturating_mul(repetition.max.unwrap_or(repetition.min).max(1) as usize),
        _ => inner,
    }
}
