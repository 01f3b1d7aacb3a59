//! Splits the output of a program into coloured spans, and drops its other terminal escape codes.

use anstyle_parse::{DefaultCharAccumulator, Params, Parser, Perform};

/// The eight colours of a terminal. Black and white are the default colour, because a page has its own background.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TerminalColor {
    #[default]
    Default,
    Red,
    Green,
    Yellow,
    Blue,
    Magenta,
    Cyan,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TerminalSpan {
    pub text: String,
    pub color: TerminalColor,
    pub is_bold: bool,
}

#[derive(Default)]
struct Spans {
    finished: Vec<TerminalSpan>,
    current: TerminalSpan,
}

impl Perform for Spans {
    fn print(&mut self, character: char) {
        self.current.text.push(character);
    }

    fn execute(&mut self, byte: u8) {
        if byte.is_ascii_whitespace() {
            self.current.text.push(byte.into());
        }
    }

    fn csi_dispatch(&mut self, parameters: &Params, _intermediates: &[u8], _is_truncated: bool, action: u8) {
        use TerminalColor::{Blue, Cyan, Default, Green, Magenta, Red, Yellow};
        const COLORS: [TerminalColor; 8] = [Default, Red, Green, Yellow, Blue, Magenta, Cyan, Default];
        if action != b'm' {
            return;
        }
        let text = std::mem::take(&mut self.current.text);
        self.finished.push(TerminalSpan { text, ..self.current });
        for code in parameters.iter().filter_map(|parameter| parameter.first()) {
            match code {
                0 => self.current = TerminalSpan::default(),
                1 => self.current.is_bold = true,
                22 => self.current.is_bold = false,
                30..=37 | 90..=97 => self.current.color = COLORS[usize::from(code % 10)],
                39 => self.current.color = Default,
                // The remaining numbers select a colour from a larger palette.
                38 | 48 => break,
                _ => {}
            }
        }
    }
}

pub fn terminal_spans(output: &str) -> Vec<TerminalSpan> {
    let mut parser = Parser::<DefaultCharAccumulator>::new();
    let mut spans = Spans::default();
    for byte in output.bytes() {
        parser.advance(&mut spans, byte);
    }
    spans.finished.push(spans.current);
    spans.finished.retain(|span| !span.text.is_empty());
    spans.finished
}

pub fn without_escape_codes(output: &str) -> String {
    terminal_spans(output).into_iter().map(|span| span.text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_become_spans_and_other_codes_are_dropped() {
        let spans = terminal_spans("\x1b[2K\x1b[1;31mé\n\x1b[22mred\x1b[m\x1b]0;title\x07\x1b[38;5;31mplain");
        let spans: Vec<_> = spans
            .iter()
            .map(|span| (&*span.text, span.color, span.is_bold))
            .collect();
        let red = TerminalColor::Red;
        assert_eq!(
            spans,
            [
                ("é\n", red, true),
                ("red", red, false),
                ("plain", TerminalColor::Default, false)
            ]
        );
    }
}
