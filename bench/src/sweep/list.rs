//! Parses a parameter and its values from the command line.
//!
//! | syntax | values |
//! |---|---|
//! | `1,2,8` | 1, 2, 8 |
//! | `1..64*2` | 1, 2, 4 and so on up to 64 |
//! | `1..10+3` | 1, 4, 7, 10 |

use std::str::FromStr;

/// Maximum number of points in a sweep.
pub const POINTS_MAX: usize = 200;

/// A parameter that a sweep varies.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct SweepParam {
    /// The parameter's name.
    pub name: String,
    /// The values to measure, in order.
    pub values: Vec<String>,
}

impl FromStr for SweepParam {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, list) =
            text.split_once('=').ok_or("expected NAME=LIST, such as pipeline=1,8")?;
        if name.is_empty() {
            return Err("the parameter name is missing".to_owned());
        }
        let mut values = Vec::new();
        for item in list.split(',') {
            match item.split_once("..") {
                Some((first, last)) => expand_range(first, last, &mut values)?,
                None if item.is_empty() => return Err("a value is missing".to_owned()),
                None => values.push(item.to_owned()),
            }
            if values.len() > POINTS_MAX {
                return Err(format!("more than {POINTS_MAX} values"));
            }
        }
        Ok(Self { name: name.to_owned(), values })
    }
}

/// Appends the values of a range that starts at `first`. `rest` holds the inclusive upper bound and
/// the step.
fn expand_range(first: &str, rest: &str, values: &mut Vec<String>) -> Result<(), String> {
    let invalid =
        || format!("invalid range {first}..{rest}: expected a form such as 1..64*2 or 1..10+3");
    let at = rest.find(['*', '+']).ok_or_else(invalid)?;
    let (last, step) = rest.split_at(at);
    let is_geometric = step.starts_with('*');
    let number = |text: &str| text.parse::<u64>().map_err(|_| invalid());
    let (first_value, last, step) = (number(first)?, number(last)?, number(&step[1..])?);
    if first_value > last {
        return Err(format!("{first}..{rest} is empty"));
    }
    if step == 0 || (is_geometric && (step == 1 || first_value == 0)) {
        return Err(format!("{first}..{rest} never reaches its end"));
    }
    let mut next = Some(first_value);
    while let Some(value) = next.filter(|&it| it <= last) {
        values.push(value.to_string());
        if values.len() > POINTS_MAX {
            return Err(format!("{first}..{rest} has more than {POINTS_MAX} values"));
        }
        next = if is_geometric { value.checked_mul(step) } else { value.checked_add(step) };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(list: &str) -> Result<Vec<String>, String> {
        format!("x={list}").parse::<SweepParam>().map(|it| it.values)
    }

    #[test]
    fn lists_and_ranges_are_expanded() {
        for (list, expected) in [
            ("1,2,8", "1 2 8"),
            ("none,sync", "none sync"),
            ("16-1024", "16-1024"),
            ("1..64*2", "1 2 4 8 16 32 64"),
            ("3..100*5", "3 15 75"),
            ("1..10+3", "1 4 7 10"),
            ("0..9+4", "0 4 8"),
            ("7..7*2", "7"),
            ("1,10..30+10", "1 10 20 30"),
            ("9223372036854775808..18446744073709551615*2", "9223372036854775808"),
        ] {
            assert_eq!(values(list).unwrap().join(" "), expected, "{list}");
        }
        let param: SweepParam = "io-threads=a=b".parse().unwrap();
        assert_eq!((param.name.as_str(), param.values), ("io-threads", vec!["a=b".to_owned()]));
    }

    #[test]
    fn impossible_lists_are_refused() {
        let malformed = ["", "1,", ",1", "1..8", "a..8*2", "1..b+1", "1..8*", "..8*2"];
        let endless = ["1..8*1", "1..8*0", "0..8*2", "1..8+0"];
        let wrong_length = ["8..1*2", "1..1000+1", "1..100+1,1..101+1"];
        for list in malformed.into_iter().chain(endless).chain(wrong_length) {
            assert!(values(list).is_err(), "{list}");
        }
        assert_eq!(values("1..200+1").unwrap().len(), 200);
        for text in ["pipeline", "=1", ""] {
            assert!(text.parse::<SweepParam>().is_err(), "{text}");
        }
    }
}
