//! Converts Python pickles of plain data, in protocols 2 to 5, to JSON
//! (docs/development/decisions/0056-read-cloudifys-snapshots-with-a-custom-pickle-parser.md). This module does no I/O.

use std::collections::HashMap;

use serde_json::Value;

const MAX_DEPTH: usize = 100;
/// The limit for one integer, whose conversion takes quadratic time.
const MAX_INTEGER_BYTES: usize = 2048;
/// Approximate limit on the expanded size in bytes. A pickle stores a shared object only once, so a small one can
/// expand enormously.
const MAX_EXPANDED_BYTES: usize = 512 << 20;

/// An object on the unpickler's heap. Containers hold heap indexes, because a pickle can fill a container after it has
/// been shared.
enum Object {
    Plain(Value),
    List(Vec<usize>),
    /// Alternating keys and values.
    Dict(Vec<usize>),
}

#[derive(Default)]
struct Unpickler<'a> {
    remaining: &'a [u8],
    heap: Vec<Object>,
    stack: Vec<usize>,
    marks: Vec<usize>,
    memo: HashMap<usize, usize>,
}

pub(super) fn read(bytes: &[u8]) -> Result<Value, String> {
    read_within(bytes, MAX_EXPANDED_BYTES)
}

fn read_within(bytes: &[u8], mut budget: usize) -> Result<Value, String> {
    let mut unpickler = Unpickler {
        remaining: bytes,
        ..Unpickler::default()
    };
    while unpickler.remaining != b"." {
        let at = bytes.len() - unpickler.remaining.len();
        unpickler
            .step()
            .ok_or_else(|| format!("byte {at} of the pickle is not plain data"))?;
    }
    let value = unpickler
        .stack
        .last()
        .and_then(|top| unpickler.to_json(*top, 0, &mut budget));
    value.ok_or_else(|| "the pickle is empty, recursive or too large".into())
}

impl<'a> Unpickler<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.remaining.split_off(..count)
    }

    fn number(&mut self, width: usize) -> Option<usize> {
        Some(
            self.bytes(width)?
                .iter()
                .rfold(0, |number, byte| number << 8 | usize::from(*byte)),
        )
    }

    fn length_prefixed(&mut self, width: usize) -> Option<&'a [u8]> {
        self.number(width).and_then(|count| self.bytes(count))
    }

    fn line(&mut self) -> Option<&'a str> {
        Some(
            str::from_utf8(self.bytes(self.remaining.iter().position(|byte| *byte == b'\n')? + 1)?)
                .ok()?
                .trim_end(),
        )
    }

    /// Pops `count` items from the stack, or all items above the last mark if `count` is `None`.
    fn pop(&mut self, count: Option<usize>) -> Option<Vec<usize>> {
        let from = count.map_or_else(|| self.marks.pop(), |count| self.stack.len().checked_sub(count))?;
        (from <= self.stack.len()).then(|| self.stack.split_off(from))
    }

    fn step(&mut self) -> Option<()> {
        let code = self.bytes(1)?[0];
        let width = if b"qhUC\x8c".contains(&code) { 1 } else { 4 };
        match code {
            // The `PROTO` and `FRAME` opcodes are skipped.
            0x80 | 0x95 => drop(self.number(if code == 0x80 { 1 } else { 8 })?),
            b'(' => self.marks.push(self.stack.len()),
            b'q' | b'r' | 0x94 => {
                let key = if code == 0x94 {
                    self.memo.len()
                } else {
                    self.number(width)?
                };
                self.memo.insert(key, *self.stack.last()?);
            }
            b'h' | b'j' => {
                let key = self.number(width)?;
                self.stack.push(*self.memo.get(&key)?);
            }
            b'a' | b's' | b'e' | b'u' | 0x90 => {
                let more = self.pop(b" as".iter().position(|single| *single == code))?;
                let (Object::List(items) | Object::Dict(items)) = &mut self.heap[*self.stack.last()?] else {
                    return None;
                };
                items.extend(more);
            }
            // `BUILD` sets the attributes of a `dict` subclass, which are not part of its content.
            b'b' => drop(self.stack.pop()?),
            _ => {
                let object = self.build_object(code, width)?;
                self.stack.push(self.heap.len());
                self.heap.push(object);
            }
        }
        Some(())
    }

    fn build_object(&mut self, code: u8, width: usize) -> Option<Object> {
        Some(Object::Plain(match code {
            b'N' => Value::Null,
            0x88 | 0x89 => (code == 0x88).into(),
            b'K' => self.number(1)?.into(),
            b'M' => self.number(2)?.into(),
            b'J' => decode_signed(self.bytes(4)?)?,
            0x8a => decode_signed(self.length_prefixed(1)?)?,
            0x8b => decode_signed(self.length_prefixed(4)?)?,
            b'I' => self.line()?.parse::<i64>().ok()?.into(),
            b'G' => convert_float(f64::from_be_bytes(self.bytes(8)?.try_into().ok()?)),
            b'U' | b'T' | b'X' | b'C' | b'B' | 0x8c => String::from_utf8_lossy(self.length_prefixed(width)?).into(),
            // A class is represented by its name.
            b'c' => self.line().and(self.line())?.into(),
            0x93 => self
                .pop(Some(2))
                .and_then(|names| self.to_json(names[1], MAX_DEPTH, &mut 1024))?,
            b'}' => return Some(Object::Dict(Vec::new())),
            b']' | b')' | 0x8f => return Some(Object::List(Vec::new())),
            b't' | 0x85..=0x87 => return self.pop(code.checked_sub(0x84).map(usize::from)).map(Object::List),
            0x81 | b'R' => {
                return self
                    .pop(Some(2))
                    .and_then(|call| self.instance(call[0], call[1], code == 0x81));
            }
            _ => return None,
        }))
    }

    fn items(&self, index: usize) -> Option<Vec<usize>> {
        if let Object::List(items) = &self.heap[index] {
            Some(items.clone())
        } else {
            None
        }
    }

    /// Builds an instance of a class. A `dict` subclass starts empty, and a named tuple starts with its items.
    fn instance(&self, class: usize, arguments: usize, is_new: bool) -> Option<Object> {
        let Object::Plain(Value::String(class)) = &self.heap[class] else {
            return None;
        };
        Some(match (class.as_str(), self.items(arguments)?.as_slice()) {
            (_, []) => Object::Dict(Vec::new()),
            (_, items) if is_new => Object::List(items.to_vec()),
            ("set", [items]) => Object::List(self.items(*items)?),
            ("OrderedDict", [pairs]) => Object::Dict(
                self.items(*pairs)?
                    .into_iter()
                    .map(|pair| self.items(pair).filter(|pair| pair.len() == 2))
                    .collect::<Option<Vec<_>>>()?
                    .concat(),
            ),
            _ => return None,
        })
    }

    fn to_json(&self, index: usize, depth: usize, budget: &mut usize) -> Option<Value> {
        *budget = budget.checked_sub(size_of::<Value>()).filter(|_| depth <= MAX_DEPTH)?;
        match &self.heap[index] {
            Object::Plain(value) => {
                *budget = budget.checked_sub(allocated_bytes(value))?;
                Some(value.clone())
            }
            Object::List(items) => items
                .iter()
                .map(|item| self.to_json(*item, depth + 1, budget))
                .collect(),
            Object::Dict(items) => {
                let entries = items.chunks(2).map(|pair| {
                    let key = self.to_key(*pair.first()?, depth + 1, budget)?;
                    let value = self.to_json(*pair.get(1)?, depth + 1, budget)?;
                    Some((key, value))
                });
                entries.collect()
            }
        }
    }

    fn to_key(&self, index: usize, depth: usize, budget: &mut usize) -> Option<String> {
        match self.to_json(index, depth, budget)? {
            Value::String(text) => Some(text),
            other => {
                // Escaping doubles the length at each level of keys inside keys.
                let text = other.to_string();
                *budget = budget.checked_sub(text.capacity())?;
                Some(text)
            }
        }
    }
}

/// Estimates the memory that a copy of a string or of a large integer allocates.
fn allocated_bytes(value: &Value) -> usize {
    const SMALLEST_MAP_BYTES: usize = 512;
    match value {
        Value::String(text) => text.len(),
        Value::Object(map) => SMALLEST_MAP_BYTES + map.values().map(allocated_bytes).sum::<usize>(),
        _ => 0,
    }
}

/// Decodes a signed little-endian integer. One that needs more than 64 bits becomes `{"$int": …}`, which is how the
/// database stores it.
fn decode_signed(bytes: &[u8]) -> Option<Value> {
    if bytes.len() > MAX_INTEGER_BYTES {
        return None;
    }
    let is_negative = bytes.last().is_some_and(|last| *last >= 0x80);
    // These are the decimal digits of the absolute value, with the least significant one first.
    let mut digits = vec![0_u32];
    for (position, byte) in bytes.iter().enumerate().rev() {
        let mut carry = if is_negative {
            u32::from(!*byte) + u32::from(position == 0)
        } else {
            u32::from(*byte)
        };
        for digit in &mut digits {
            carry += *digit * 256;
            *digit = carry % 10;
            carry /= 10;
        }
        while carry > 0 {
            digits.push(carry % 10);
            carry /= 10;
        }
    }
    let mut text = String::from(if is_negative { "-" } else { "" });
    text.extend(digits.iter().rev().filter_map(|digit| char::from_digit(*digit, 10)));
    let number = text.parse().ok().and_then(serde_json::Number::from_i128);
    Some(number.map_or_else(|| serde_json::json!({"$int": text}), Value::Number))
}

/// Converts a float. One that JSON lacks becomes its name with a leading NUL, which the import removes and reports.
fn convert_float(number: f64) -> Value {
    match number {
        f64::INFINITY => "\0Infinity".into(),
        f64::NEG_INFINITY => "\0-Infinity".into(),
        _ if number.is_nan() => "\0NaN".into(),
        _ => number.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns Python's pickles of the same data in each protocol.
    fn pickles() -> Vec<Vec<u8>> {
        let program = "import pickle, collections
class Plan(dict): pass
shared = [1.5, None, True, -7, 300, 2 ** 40, 'ü']
plan = Plan(a=shared, b=shared, c=(1, 2), d=collections.OrderedDict({80: {3}}), e=-2 ** 70)
plan.attribute = 1
for protocol in range(2, 6): print(pickle.dumps(plan, protocol).hex())";
        let output = std::process::Command::new("python3")
            .args(["-c", program])
            .output()
            .unwrap();
        String::from_utf8(output.stdout)
            .unwrap()
            .lines()
            .map(|line| hex::decode(line).unwrap())
            .collect()
    }

    #[test]
    fn reads_plain_data_and_rejects_code() {
        let shared = serde_json::json!([1.5, null, true, -7, 300, 1_u64 << 40, "ü"]);
        let expected = serde_json::json!({
            "a": shared,
            "b": shared,
            "c": [1, 2],
            "d": {"80": [3]},
            "e": {"$int": "-1180591620717411303424"},
        });
        assert_eq!(
            pickles().iter().map(|pickle| read(pickle).unwrap()).collect::<Vec<_>>(),
            vec![expected; 4]
        );
        assert_eq!(
            read(b"cos\nsystem\nU\x04true\x85R.").unwrap_err(),
            "byte 18 of the pickle is not plain data"
        );
        assert!(read(b"]q\x01h\x01a.").unwrap_err().contains("recursive"));
    }

    #[test]
    fn reads_numbers_that_json_lacks() {
        let large = [b"\x8a\x11".as_slice(), &[0; 16], b"\x04."].concat();
        assert_eq!(
            read(&large).unwrap()["$int"],
            "1361129467683753853853498429727072845824"
        );
        assert_eq!(read(b"G\x7f\xf0\0\0\0\0\0\0.").unwrap(), "\0Infinity");
    }

    #[test]
    fn shared_integers_and_nested_keys_count_towards_the_memory_limit() {
        let integer = [b"\x8a\xff".as_slice(), &[7; 255], b"q\x01"].concat();
        let shared_integers = [b"(".as_slice(), &integer, &b"h\x01".repeat(100), b"t."].concat();
        let nested_keys = ["}".repeat(17), "Ns".repeat(16), ".".into()].concat();
        for pickle in [&shared_integers, nested_keys.as_bytes()] {
            assert!(read(pickle).unwrap().to_string().len() > 50_000);
            assert!(read_within(pickle, 50_000).unwrap_err().contains("too large"));
        }
    }

    #[test]
    fn corrupt_or_truncated_pickle_does_not_panic() {
        let pickle = pickles().remove(0);
        for at in 0..pickle.len() {
            assert!(read(&pickle[..at]).is_err());
            assert!(
                (0..=255)
                    .filter(|byte| read(&[&pickle[..at], &[*byte], &pickle[at + 1..]].concat()).is_ok())
                    .count()
                    > 0
            );
        }
    }
}
