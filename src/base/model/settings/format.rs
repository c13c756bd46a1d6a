//! The formats of settings: which values a key allows, and how they are parsed and printed.

use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use super::{RawValue, value};
use crate::hidden_refs::{HiddenRefs, pattern_prefix};
use crate::refname::is_valid_ref;
use crate::units::{ByteSize, format_exact_duration, format_exact_size};

type Parser<T> = Box<dyn Fn(&RawValue) -> Result<T, String>>;
type Printer<T> = Box<dyn Fn(&T) -> RawValue>;

/// Converts between a setting of type `T` and what the operator writes.
pub struct Format<T> {
    pub(super) expected: String,
    pub(super) parse: Parser<T>,
    pub(super) print: Printer<T>,
    pub(super) mask: Option<fn(&str) -> String>,
}

impl<T: 'static> Format<T> {
    /// Creates the format of a single value. `expected` describes the allowed values, optionally
    /// followed by "such as" and examples, which the reference omits.
    pub fn new(
        expected: &str,
        parse: impl Fn(&str) -> Result<T, String> + 'static,
        print: fn(&T) -> String,
    ) -> Self {
        let wrong_type = format!("expected {expected}");
        Self {
            expected: expected.to_owned(),
            parse: Box::new(move |value| match value {
                RawValue::Text(text) => parse(text),
                RawValue::List(_) => Err(wrong_type.clone()),
            }),
            print: Box::new(move |value| RawValue::Text(print(value))),
            mask: None,
        }
    }

    /// Sets the function that removes secrets from a value before it is shown.
    pub fn masked(self, mask: fn(&str) -> String) -> Self {
        Self { mask: Some(mask), ..self }
    }

    /// Adapts the format to a type that wraps `T`.
    pub fn wrapped<U: 'static>(self, wrap: fn(T) -> U, unwrap: fn(&U) -> T) -> Format<U> {
        let Self { expected, parse, print, mask } = self;
        Format {
            expected,
            parse: Box::new(move |value| parse(value).map(wrap)),
            print: Box::new(move |value| print(&unwrap(value))),
            mask,
        }
    }
}

/// Also allows the empty string, which means `None`.
pub fn optional<T: 'static>(format: Format<T>) -> Format<Option<T>> {
    let Format { expected, parse, print, mask } = format;
    Format {
        expected,
        parse: Box::new(move |value| match value {
            RawValue::Text(text) if text.is_empty() => Ok(None),
            value => parse(value).map(Some),
        }),
        print: Box::new(move |value| match value {
            Some(value) => print(value),
            None => RawValue::Text(String::new()),
        }),
        mask,
    }
}

/// An array. `items` names its elements in the plural.
pub fn list<T: 'static>(items: &str, item: Format<T>) -> Format<Vec<T>> {
    let Format { parse, print, .. } = item;
    Format {
        expected: format!("an array of {items}"),
        parse: Box::new(move |value| match value {
            RawValue::List(items) => {
                items.iter().map(|item| parse(&RawValue::Text(item.clone()))).collect()
            }
            RawValue::Text(text) => {
                let words: Vec<_> = text.split_whitespace().collect();
                Err(format!("expected an array: write {words:?}"))
            }
        }),
        print: Box::new(move |items| {
            RawValue::List(items.iter().map(|item| print(item).into_text()).collect())
        }),
        mask: None,
    }
}

/// Any type that parses and prints itself, such as a keyword enum.
pub fn parsed<T>(expected: &str) -> Format<T>
where
    T: FromStr<Err: Display> + Display + 'static,
{
    let parse = |text: &str| text.parse::<T>().map_err(|error| error.to_string());
    Format::new(expected, parse, T::to_string)
}

pub fn text() -> Format<String> {
    parsed("a string")
}

pub fn path() -> Format<PathBuf> {
    Format::new("a path", |text| Ok(PathBuf::from(text)), |path| path.display().to_string())
}

pub fn boolean() -> Format<bool> {
    Format::new("true or false", value::boolean, bool::to_string)
}

pub fn count<T>(range: RangeInclusive<u32>) -> Format<T>
where
    T: TryFrom<u32, Error: Display> + Display + 'static,
{
    let (min, max) = range.into_inner();
    let parse = move |text: &str| {
        T::try_from(value::count(text, min, max)?).map_err(|error| error.to_string())
    };
    Format::new(&format!("a whole number from {min} to {max}"), parse, T::to_string)
}

pub fn duration() -> Format<Duration> {
    Format::new("a duration such as 500ms, 20s, 30m, 2h, 7d", value::duration, |duration| {
        format_exact_duration(*duration)
    })
}

/// A timeout or an interval, for which zero would mean constant failure or a busy loop.
pub fn positive_duration() -> Format<Duration> {
    Format::new("a positive duration such as 500ms, 20s", value::positive_duration, |duration| {
        format_exact_duration(*duration)
    })
}

/// A positive duration of at most [`MAX_LEASE_DURATION`](crate::MAX_LEASE_DURATION).
pub fn lease() -> Format<Duration> {
    Format::new("a duration such as 20s, at most 10m", value::lease, |duration| {
        format_exact_duration(*duration)
    })
}

pub fn size() -> Format<ByteSize> {
    Format::new("a size such as 0, 512MiB, 10GiB", value::size, |size| format_exact_size(*size))
}

pub fn size_at_least(min: ByteSize) -> Format<ByteSize> {
    let expected = format!("a size of at least {}", format_exact_size(min));
    let parse = move |text: &str| match value::size(text)? {
        size if size < min => Err(format!("{text:?} is below {}", format_exact_size(min))),
        size => Ok(size),
    };
    Format::new(&expected, parse, |size| format_exact_size(*size))
}

pub fn address() -> Format<SocketAddr> {
    Format::new("an address such as 127.0.0.1:7080", value::address, SocketAddr::to_string)
}

/// Never parses to `None`. The `Option` exists because the default, too, can only be parsed.
pub fn schedule() -> Format<Option<cron::Schedule>> {
    Format::new(
        "a cron expression with seconds, such as 0 */2 * * * *",
        |text| value::schedule(text).map(Some),
        |schedule| schedule.as_ref().map(ToString::to_string).unwrap_or_default(),
    )
}

/// Full ref names or prefixes. An element that can match no ref is rejected, because it would
/// hide nothing.
pub fn hidden_refs() -> Format<HiddenRefs> {
    list("ref patterns", checked("a ref pattern", check_ref_prefix))
        .wrapped(HiddenRefs::new, |hidden| hidden.patterns().to_vec())
}

fn check_ref_prefix(text: &str) -> Result<(), String> {
    let is_prefix = |pattern: &str| {
        let name = pattern_prefix(pattern);
        name == b"HEAD" || is_valid_ref(&[name, b"/x"].concat())
    };
    // Ref names may contain these characters, so only what follows them shows a list.
    let is_list = text.split([',', ';']).skip(1).any(|rest| rest.is_empty() || is_prefix(rest));
    if is_list || text.contains(char::is_whitespace) {
        return Err(format!(
            "{text:?} is not one ref pattern; write one element for each, or separate them with \
             spaces in a variable"
        ));
    }
    if !is_prefix(text) {
        return Err(format!(
            "{text:?} matches no ref; write a full name or prefix without wildcards, as in refs/pull"
        ));
    }
    Ok(())
}

/// Text that `check` accepts.
fn checked(expected: &str, check: fn(&str) -> Result<(), String>) -> Format<String> {
    Format::new(expected, move |text| check(text).map(|()| text.to_owned()), String::clone)
}

/// May be empty. Its password is never shown.
pub fn database_url() -> Format<String> {
    checked("a URL such as sqlite:PATH or postgres://…", value::database_url)
        .masked(value::mask_url)
}

/// May be empty. Its password is never shown.
pub fn redis_url() -> Format<String> {
    checked("a URL such as redis://HOST:PORT", value::redis_url).masked(value::mask_url)
}

/// An HTTP or HTTPS URL. May be empty. Its password is never shown.
pub fn http_url() -> Format<String> {
    checked("a URL such as http://HOST:PORT/PATH", value::http_url).masked(value::mask_url)
}

/// Like [`http_url`], with trailing slashes removed.
pub fn base_url() -> Format<String> {
    http_url().wrapped(|url| url.trim_end_matches('/').to_owned(), String::clone)
}

/// An SSH URL, with trailing slashes removed. May be empty.
pub fn ssh_url() -> Format<String> {
    let parse = |text: &str| {
        let host = text.strip_prefix("ssh://").unwrap_or_default().trim_end_matches('/');
        let has_host = !host.is_empty() && !host.contains(char::is_whitespace);
        if text.is_empty() || has_host {
            return Ok(text.trim_end_matches('/').to_owned());
        }
        Err(format!("{text:?} is not a URL such as ssh://git@git.example:2222"))
    };
    Format::new("a URL such as ssh://USER@HOST:PORT", parse, String::clone)
}
