//! User-defined commands, such as `HSET {key} field {value}`.

/// A command with placeholders for a key and a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CustomCommand {
    /// The operation name used in the mix.
    pub name: String,
    /// The command as given.
    pub text: String,
    arguments: Vec<Vec<Segment>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(Vec<u8>),
    Key,
    Value,
}

impl CustomCommand {
    /// Parses `NAME=COMMAND`, where the command's arguments are separated by whitespace.
    pub fn parse(text: &str) -> Result<Self, String> {
        let hint = "expected NAME=COMMAND, such as push=LPUSH {key} {value}";
        let (name, command) = text.split_once('=').ok_or(hint)?;
        let arguments: Vec<Vec<Segment>> =
            command.split_ascii_whitespace().map(parse_segments).collect::<Result<_, _>>()?;
        if arguments.is_empty() {
            return Err("expected a command after the =".to_owned());
        }
        Ok(Self { name: name.trim().to_owned(), text: command.trim().to_owned(), arguments })
    }

    /// Returns true if the command contains `{value}`.
    pub fn has_value(&self) -> bool {
        self.arguments.iter().flatten().any(|it| *it == Segment::Value)
    }

    /// Writes the first argument that contains `{key}` to `out`, or `key` itself if no argument
    /// does.
    pub(super) fn write_key(&self, key: &[u8], out: &mut Vec<u8>) {
        out.clear();
        let argument = self.arguments.iter().find(|it| it.contains(&Segment::Key));
        for segment in argument.map_or(&[Segment::Key][..], Vec::as_slice) {
            out.extend_from_slice(if let Segment::Literal(text) = segment { text } else { key });
        }
    }

    /// Returns the arguments with `key` and `value` substituted.
    pub fn arguments(&self, key: &[u8], value: &[u8]) -> Vec<Vec<u8>> {
        let segment = |segment: &Segment| match segment {
            Segment::Literal(text) => text.clone(),
            Segment::Key => key.to_vec(),
            Segment::Value => value.to_vec(),
        };
        self.arguments.iter().map(|it| it.iter().flat_map(segment).collect()).collect()
    }
}

/// Splits one argument into literal text and placeholders.
fn parse_segments(argument: &str) -> Result<Vec<Segment>, String> {
    const KNOWN: &str = "{key}, {value} or {tag}";
    let mut segments = Vec::new();
    let mut rest = argument;
    while let Some((literal, tail)) = rest.split_once('{') {
        let (name, tail) =
            tail.split_once('}').ok_or_else(|| format!("{argument:?} is missing a closing }}"))?;
        if !literal.is_empty() {
            segments.push(Segment::Literal(literal.into()));
        }
        segments.push(match name {
            "key" => Segment::Key,
            "value" => Segment::Value,
            "tag" => Segment::Literal(b"{tag}".into()),
            _ => return Err(format!("unknown placeholder {{{name}}}: expected {KNOWN}")),
        });
        rest = tail;
    }
    if !rest.is_empty() {
        segments.push(Segment::Literal(rest.into()));
    }
    Ok(segments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_substituted() {
        let command = CustomCommand::parse("h=HSET user:{key}{tag}  field {value}").unwrap();
        let arguments = command.arguments(b"k1", b"v v");
        assert_eq!(arguments, [&b"HSET"[..], b"user:k1{tag}", b"field", b"v v"]);
        assert_eq!(command.name, "h");
        assert!(command.has_value());
        assert!(!CustomCommand::parse("t=TTL {key}").unwrap().has_value());
    }

    #[test]
    fn invalid_syntax_is_rejected() {
        for text in ["PING", "x=", "x=GET {kex}", "x=GET {key"] {
            assert!(CustomCommand::parse(text).is_err(), "{text}");
        }
    }
}
