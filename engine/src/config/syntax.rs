//! The generic syntaxes of option values. Each one is a parser together with its inverse.

use std::fmt::Display;
use std::str::FromStr;

use bytesize::ByteSize;

/// The reason why an option was not set.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OptionError {
    #[error("unknown option")]
    Unknown,
    /// The value is invalid. The text describes the allowed values.
    #[error("{0}")]
    Invalid(String),
}

pub(super) type ParseResult<T> = Result<T, OptionError>;

pub(super) fn invalid<T>(text: impl Into<String>) -> ParseResult<T> {
    Err(OptionError::Invalid(text.into()))
}

/// Converts between values and their text. `parse` accepts whatever `format` returns.
pub(super) trait Syntax<T> {
    fn parse(&self, text: &str) -> ParseResult<T>;

    fn format(&self, value: &T) -> String;

    /// Parses `text` into `field`, which is unchanged on failure.
    fn set(&self, field: &mut T, text: &str) -> ParseResult<()> {
        *field = self.parse(text)?;
        Ok(())
    }
}

/// An integer in an inclusive range.
pub(super) struct Number<T>(pub(super) T, pub(super) T);

impl<T: FromStr + PartialOrd + Display> Syntax<T> for Number<T> {
    fn parse(&self, text: &str) -> ParseResult<T> {
        let Self(min, max) = self;
        match text.parse::<T>() {
            Ok(number) if number >= *min && number <= *max => Ok(number),
            _ => invalid(format!("expected a whole number from {min} to {max}")),
        }
    }

    fn format(&self, value: &T) -> String {
        value.to_string()
    }
}

/// A size in bytes, such as `64MiB`, in an inclusive range.
pub(super) struct Size(pub(super) u64, pub(super) u64);

impl<T: Copy + TryFrom<u64> + TryInto<u64>> Syntax<T> for Size {
    fn parse(&self, text: &str) -> ParseResult<T> {
        let Self(min, max) = *self;
        if let Ok(size) = text.parse::<ByteSize>()
            && (min..=max).contains(&size.as_u64())
            && let Ok(bytes) = T::try_from(size.as_u64())
        {
            return Ok(bytes);
        }
        let min = ByteSize::b(min).display().iec();
        invalid(format!("expected a size such as 64MiB or 4GiB, at least {min}"))
    }

    fn format(&self, value: &T) -> String {
        format_size((*value).try_into().unwrap_or(u64::MAX))
    }
}

/// Formats a size with a unit if that is exact, and otherwise as a number of bytes.
pub(super) fn format_size(bytes: u64) -> String {
    let rounded = ByteSize::b(bytes).display().iec().to_string().replace(' ', "");
    if rounded.parse() == Ok(ByteSize::b(bytes)) { rounded } else { bytes.to_string() }
}

/// One of these names. Every value of `T` must have one.
pub(super) struct OneOf<'a, T>(pub(super) &'a [(&'a str, T)]);

impl<T: Copy + PartialEq> Syntax<T> for OneOf<'_, T> {
    fn parse(&self, text: &str) -> ParseResult<T> {
        match self.0.iter().find(|(name, _)| *name == text) {
            Some((_, value)) => Ok(*value),
            None => {
                let names: Vec<&str> = self.0.iter().map(|(name, _)| *name).collect();
                invalid(format!("expected {}", names.join(" or ")))
            }
        }
    }

    fn format(&self, value: &T) -> String {
        let found = self.0.iter().find(|(_, choice)| choice == value);
        found.expect("every value has a name").0.to_owned()
    }
}

/// A keyword such as `off` for `None`, or another syntax for `Some`.
pub(super) struct Or<S>(pub(super) &'static str, pub(super) S);

impl<T, S: Syntax<T>> Syntax<Option<T>> for Or<S> {
    fn parse(&self, text: &str) -> ParseResult<Option<T>> {
        if text == self.0 { Ok(None) } else { self.1.parse(text).map(Some) }
    }

    fn format(&self, value: &Option<T>) -> String {
        value.as_ref().map_or_else(|| self.0.to_owned(), |value| self.1.format(value))
    }
}

/// A keyword for the given value, or another syntax for all other values.
pub(super) struct Keyword<T, S>(pub(super) &'static str, pub(super) T, pub(super) S);

impl<T: Clone + PartialEq, S: Syntax<T>> Syntax<T> for Keyword<T, S> {
    fn parse(&self, text: &str) -> ParseResult<T> {
        if text == self.0 { Ok(self.1.clone()) } else { self.2.parse(text) }
    }

    fn format(&self, value: &T) -> String {
        if *value == self.1 { self.0.to_owned() } else { self.2.format(value) }
    }
}

/// A comma-separated list. Empty items are ignored.
pub(super) struct List<S>(pub(super) S);

impl<T, S: Syntax<T>> Syntax<Vec<T>> for List<S> {
    fn parse(&self, text: &str) -> ParseResult<Vec<T>> {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        items.map(|item| self.0.parse(item)).collect()
    }

    fn format(&self, value: &Vec<T>) -> String {
        join(value.iter().map(|item| self.0.format(item)))
    }
}

pub(super) fn join(items: impl Iterator<Item = impl Display>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

/// A parser and a formatter.
pub(super) struct Custom<T>(pub(super) fn(&str) -> ParseResult<T>, pub(super) fn(&T) -> String);

/// Returns the syntax of a parser whose inverse is [`Display`].
pub(super) const fn parsed<T: Display>(parse: fn(&str) -> ParseResult<T>) -> Custom<T> {
    Custom(parse, T::to_string)
}

impl<T> Syntax<T> for Custom<T> {
    fn parse(&self, text: &str) -> ParseResult<T> {
        self.0(text)
    }

    fn format(&self, value: &T) -> String {
        self.1(value)
    }
}

/// Takes the place of a [`Syntax`] for an option that shares its field with other options, and
/// therefore updates it in place.
pub(super) struct Shared<T>(
    pub(super) fn(&mut T, &str) -> ParseResult<()>,
    pub(super) fn(&T) -> String,
);

impl<T> Shared<T> {
    pub(super) fn set(&self, field: &mut T, text: &str) -> ParseResult<()> {
        self.0(field, text)
    }

    pub(super) fn format(&self, field: &T) -> String {
        self.1(field)
    }
}
