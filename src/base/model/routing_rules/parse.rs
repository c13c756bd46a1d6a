//! Parses and validates routing rules.

use super::{Branch, Property, ROOT, Rule, RuleSet, Selector, Target};
use crate::humanize::truncate;
use crate::labels::Labels;

/// Maximum size of a rule set in bytes.
pub const MAX_RULES_BYTES: usize = 16 << 10;
const MAX_RULES: usize = 64;
/// Maximum length of a chain of names, including `/read`.
const MAX_DEPTH: usize = 8;
/// Maximum number of targets that one read can visit. The depth alone allows exponentially many.
const MAX_TARGETS: usize = 256;
const MAX_WEIGHT: u64 = 1_000_000;
/// Maximum length of a pattern in bytes. Every read is matched against every pattern.
const MAX_PATTERN_BYTES: usize = 255;
/// Maximum number of characters of the input that an error quotes.
const MAX_QUOTED_CHARS: usize = 80;

const TARGET_HINT: &str = "use /fileserver/NAME, /rack/NAME, /label/KEY[=VALUE], \
                           /version/VERSION, /any, /fail or the name of a rule";

/// Why a rule set is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The text exceeds [`MAX_RULES_BYTES`].
    #[error("the rules exceed the limit of {MAX_RULES_BYTES} bytes")]
    TooLarge,
    #[error("line {line}: {problem}")]
    Rule {
        /// The line number, from 1.
        line: usize,
        /// What is wrong, for the operator.
        problem: String,
    },
}

impl RuleSet {
    /// Parses one rule per line. `#` starts a comment.
    ///
    /// # Errors
    /// Fails on a syntax error, an undefined or unused name, a cycle, or an exceeded limit.
    pub fn parse(text: &str) -> Result<Self, RuleError> {
        if text.len() > MAX_RULES_BYTES {
            return Err(RuleError::TooLarge);
        }

        let mut rules = Vec::new();
        for (content, line) in text.lines().zip(1..) {
            let invalid = |problem| RuleError::Rule { line, problem };
            if content.contains(|c: char| c.is_control() && c != '\t') {
                return Err(invalid("control characters are not allowed".to_owned()));
            }
            let content = content.split('#').next().unwrap_or_default().trim();
            if content.is_empty() {
                continue;
            }
            if rules.len() == MAX_RULES {
                return Err(invalid(format!("at most {MAX_RULES} rules are allowed")));
            }
            rules.push(parse_rule(content, line).map_err(invalid)?);
        }

        let mut walk = Walk { rules: &rules, path: Vec::new(), used: Vec::new(), targets: 0 };
        walk.visit(ROOT)?;
        if let Some(unused) = rules.iter().find(|rule| !walk.used.contains(&rule.line)) {
            let problem = format!("{} is never used: reads start at {ROOT}", quoted(&unused.name));
            return Err(RuleError::Rule { line: unused.line, problem });
        }
        Ok(Self(rules))
    }
}

/// Follows every delegation from `/read`, as if all conditions held.
struct Walk<'a> {
    rules: &'a [Rule],
    path: Vec<&'a str>,
    /// Line numbers of the rules reached.
    used: Vec<usize>,
    targets: usize,
}

impl<'a> Walk<'a> {
    fn visit(&mut self, name: &'a str) -> Result<(), RuleError> {
        let rules = self.rules;
        self.path.push(name);
        for rule in rules.iter().filter(|rule| rule.name == name) {
            self.used.push(rule.line);
            for target in rule.targets() {
                self.targets += 1;
                if let Some(problem) = self.problem_with(target) {
                    return Err(RuleError::Rule { line: rule.line, problem });
                }
                if let Target::Name(next) = target {
                    self.visit(next)?;
                }
            }
        }
        self.path.pop();
        Ok(())
    }

    fn problem_with(&self, target: &Target) -> Option<String> {
        if self.targets > MAX_TARGETS {
            return Some(format!("the rules expand to more than {MAX_TARGETS} targets"));
        }
        let Target::Name(next) = target else { return None };
        if self.path.contains(&next.as_str()) {
            Some(format!("the rules form a cycle: {} => {next}", self.path.join(" => ")))
        } else if self.path.len() == MAX_DEPTH {
            Some(format!("names are nested more than {MAX_DEPTH} deep"))
        } else if self.rules.iter().any(|rule| rule.name == *next) {
            None
        } else {
            Some(format!("no rule defines {}; {TARGET_HINT}", quoted(next)))
        }
    }
}

fn quoted(text: &str) -> String {
    format!("{:?}", truncate(text, MAX_QUOTED_CHARS))
}

fn parse_rule(text: &str, line: usize) -> Result<Rule, String> {
    let (left, right) = text
        .split_once("=>")
        .ok_or("expected NAME => DESTINATION, such as /read => /rack/r1 | /any")?;
    let mut words = left.split_whitespace();
    let first = words.next().unwrap_or_default();
    let Ok(Target::Name(name)) = parse_target(first) else {
        return Err(format!(
            "{} cannot name a rule: use {ROOT}, or a slash and letters, digits and '-' that are \
             not a built-in target",
            quoted(first)
        ));
    };

    let mut repository = None;
    let mut user = None;
    for word in words {
        let (slot, pattern) = match word.split_once('=') {
            Some(("repository", pattern)) => (&mut repository, pattern),
            Some(("user", pattern)) => (&mut user, pattern),
            _ => {
                let word = quoted(word);
                return Err(format!("{word} is not repository=PATTERN or user=PATTERN"));
            }
        };
        if !(1..=MAX_PATTERN_BYTES).contains(&pattern.len()) {
            return Err(format!("a pattern must have 1 to {MAX_PATTERN_BYTES} bytes"));
        }
        if slot.replace(pattern.to_owned()).is_some() {
            return Err(format!("{} repeats a condition; write two rules", quoted(word)));
        }
    }

    let alternatives = right.split('|').map(parse_alternative).collect::<Result<Vec<_>, _>>()?;
    let rule = Rule { line, text: text.to_owned(), name, repository, user, alternatives };
    let from_fail_on = rule.targets().skip_while(|target| !matches!(target, Target::Fail));
    if from_fail_on.count() > 1 {
        return Err("nothing may follow /fail".to_owned());
    }
    Ok(rule)
}

fn parse_alternative(text: &str) -> Result<Vec<Branch>, String> {
    if !text.contains(['&', '*']) {
        return Ok(vec![Branch { weight: 1, target: parse_target(text.trim())? }]);
    }
    let branches = text.split('&').map(parse_branch).collect::<Result<Vec<_>, _>>()?;
    if branches.len() == 1 {
        return Err("weights are relative and need two branches: 10 * /a & 90 * /any".to_owned());
    }
    if branches.iter().all(|branch| branch.weight == 0) {
        return Err("at least one weight must be above 0".to_owned());
    }
    Ok(branches)
}

fn parse_branch(text: &str) -> Result<Branch, String> {
    let (number, path) = text
        .split_once('*')
        .ok_or_else(|| format!("{} has no weight: write WEIGHT * TARGET", quoted(text.trim())))?;
    let number = number.trim();
    let Ok(weight @ 0..=MAX_WEIGHT) = number.parse::<u64>() else {
        return Err(format!(
            "the weight {} is not a whole number from 0 to {MAX_WEIGHT}",
            quoted(number)
        ));
    };
    match parse_target(path.trim())? {
        Target::Fail => Err("/fail cannot have a weight".to_owned()),
        target => Ok(Branch { weight, target }),
    }
}

fn parse_target(path: &str) -> Result<Target, String> {
    let invalid = || format!("{} is not a target; {TARGET_HINT}", quoted(path));
    let rest = path.strip_prefix('/').filter(|rest| !rest.contains(char::is_whitespace));
    let rest = rest.ok_or_else(invalid)?;
    let is_name = |name: &str| {
        !matches!(name, "" | "fileserver" | "rack" | "label" | "version")
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };

    let property = match rest.split_once('/') {
        None => match rest {
            "any" => Property::Any,
            "fail" => return Ok(Target::Fail),
            name if is_name(name) => return Ok(Target::Name(path.to_owned())),
            _ => return Err(invalid()),
        },
        Some(("fileserver", name)) if !name.is_empty() => Property::Fileserver(name.to_owned()),
        Some(("rack", name)) if !name.is_empty() => Property::Rack(name.to_owned()),
        Some(("version", name)) if !name.is_empty() => Property::Version(name.to_owned()),
        Some(("label", label)) => parse_label(label)?,
        Some(_) => return Err(invalid()),
    };
    Ok(Target::Select(Selector { path: path.to_owned(), property }))
}

/// Parses `KEY` or `KEY=VALUE`, which must be a valid label.
fn parse_label(text: &str) -> Result<Property, String> {
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key, Some(value)),
        None => (text, None),
    };
    let labels = Labels([(key.to_owned(), value.unwrap_or_default().to_owned())].into());
    labels.check().map_err(|error| error.to_string())?;
    Ok(Property::Label(key.to_owned(), value.map(str::to_owned)))
}
