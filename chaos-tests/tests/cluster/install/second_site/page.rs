//! The code blocks of a page of the manual, in their order.

use std::collections::VecDeque;

use conclave_chaos_tests::package_dir;

pub(super) struct Page {
    blocks: VecDeque<Block>,
}

pub(super) struct Block {
    /// The block without the prompts and the output that the page shows.
    pub(super) text: String,
    /// The lines of that output, in which `...` stands for any text.
    output: Vec<String>,
}

impl Page {
    pub(super) fn read(path: &str) -> Self {
        let markdown = std::fs::read_to_string(package_dir().join("..").join(path)).unwrap();
        let fenced = markdown.split("```").skip(1).step_by(2);
        Self {
            blocks: fenced.map(Block::parse).collect(),
        }
    }

    /// Returns the next block, which must contain `topic`.
    pub(super) fn next_block(&mut self, topic: &str) -> Block {
        let block = self.blocks.pop_front().expect("the page has no further code block");
        assert!(block.text.contains(topic), "expected {topic:?} in:\n{}", block.text);
        block
    }

    pub(super) fn assert_finished(&self) {
        let skipped: Vec<&String> = self.blocks.iter().map(|block| &block.text).collect();
        assert!(skipped.is_empty(), "these blocks were not run: {skipped:?}");
    }
}

impl Block {
    fn parse(fenced: &str) -> Self {
        let (language, body) = fenced.split_once('\n').unwrap();
        // The last line holds only the indentation of the closing fence.
        let (body, indentation) = body.rsplit_once('\n').unwrap();
        let mut commands = Vec::new();
        let mut output = Vec::new();
        for line in body.lines() {
            let line = line.strip_prefix(indentation).unwrap_or(line);
            match line.strip_prefix("$ ") {
                Some(command) => commands.push(command),
                None if language == "console" => output.push(line.to_owned()),
                None => commands.push(line),
            }
        }
        Self {
            text: commands.join("\n"),
            output,
        }
    }

    pub(super) fn with_token(self, token: &str) -> Self {
        Self {
            text: self.text.replace("=TOKEN ", &format!("={token} ")),
            ..self
        }
    }

    /// Returns whether `actual` has everything that the page shows, in the same order.
    pub(super) fn matches(&self, actual: &str) -> bool {
        let mut rest = actual;
        for part in self.output.iter().flat_map(|line| line.split("...")) {
            match rest.split_once(part) {
                Some((_, after)) => rest = after,
                None => return false,
            }
        }
        true
    }
}
