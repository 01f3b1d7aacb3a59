//! `sum by (…)` and its kin.

use promql_parser::parser::AggregateExpr;

use crate::error::{Result, unserved};
use crate::evaluation::Evaluation;
use crate::selection::Labels;
use crate::statistics::{self, order};
use crate::vector::{Line, Vector, narrowed};

/// The lines of a group, each at the steps at which it is among the first `counts`.
fn foremost(group: &[&Line], counts: &[f64], descending: bool) -> Vec<Line> {
    let empty = |line: &&Line| Line {
        labels: line.labels.clone(),
        values: vec![None; counts.len()],
    };
    let mut chosen: Vec<Line> = group.iter().map(empty).collect();
    for (step, count) in counts.iter().enumerate() {
        let present = group
            .iter()
            .enumerate()
            .filter_map(|(place, line)| Some((place, line.values[step]?)));
        let mut present = Vec::from_iter(present);
        present.sort_by(|one, other| order(one.1, other.1, descending));
        for (place, value) in present.into_iter().take(*count as usize) {
            chosen[place].values[step] = Some(value);
        }
    }
    chosen
}

impl Evaluation<'_, '_> {
    pub(crate) fn aggregate(&mut self, aggregation: &AggregateExpr) -> Result<Vector> {
        let name = aggregation.op.to_string();
        let statistic = statistics::named(&name);
        if statistic.is_none() && name != "topk" && name != "bottomk" {
            return unserved(format!("the aggregation {name}"));
        }
        let parameters = match &aggregation.param {
            Some(parameter) => self.scalar(parameter)?,
            None => vec![f64::NAN; self.steps.count],
        };
        let vector = self.vector(&aggregation.expr)?;
        let modifier = aggregation.modifier.as_ref();
        let groups = vector.groups(|labels| modifier.map_or_else(Labels::new, |modifier| narrowed(labels, modifier)));
        let Some(statistic) = statistic else {
            let chosen = groups
                .values()
                .flat_map(|group| foremost(group, &parameters, name == "topk"));
            return crate::functions::sorted(Vector::of(chosen)?, name == "topk");
        };
        Vector::of(groups.into_iter().map(|(labels, group)| {
            let values = parameters.iter().enumerate().map(|(step, parameter)| {
                let mut present = Vec::from_iter(group.iter().filter_map(|line| line.values[step]));
                (!present.is_empty()).then(|| statistic(&mut present, *parameter))
            });
            Line {
                labels,
                values: values.collect(),
            }
        }))
    }
}
