//! Aggregation operators such as `sum by (…)`.

use promql_parser::parser::AggregateExpr;

use crate::error::{Result, unsupported};
use crate::evaluation::Evaluation;
use crate::selection::Labels;
use crate::statistics::{self, compare_values};
use crate::vector::{StepSeries, Vector, grouping_labels};

/// Implements `topk` and `bottomk` for one group. Each series keeps its values at the steps where it ranks among the
/// first `counts[step]`.
fn select_top(group: &[&StepSeries], counts: &[f64], descending: bool) -> Vec<StepSeries> {
    let empty = |series: &&StepSeries| StepSeries {
        labels: series.labels.clone(),
        values: vec![None; counts.len()],
    };
    let mut selected: Vec<StepSeries> = group.iter().map(empty).collect();
    for (step, count) in counts.iter().enumerate() {
        let present = group
            .iter()
            .enumerate()
            .filter_map(|(index, series)| Some((index, series.values[step]?)));
        let mut present = Vec::from_iter(present);
        present.sort_by(|one, other| compare_values(one.1, other.1, descending));
        for (index, value) in present.into_iter().take(*count as usize) {
            selected[index].values[step] = Some(value);
        }
    }
    selected
}

impl Evaluation<'_, '_> {
    pub(crate) fn aggregate(&mut self, aggregation: &AggregateExpr) -> Result<Vector> {
        let name = aggregation.op.to_string();
        let statistic = statistics::by_name(&name);
        if statistic.is_none() && name != "topk" && name != "bottomk" {
            return unsupported(format!("the aggregation {name}"));
        }
        let parameters = match &aggregation.param {
            Some(parameter) => self.scalar(parameter)?,
            None => vec![f64::NAN; self.steps.count],
        };
        let vector = self.vector(&aggregation.expr)?;
        let modifier = aggregation.modifier.as_ref();
        let groups =
            vector.groups(|labels| modifier.map_or_else(Labels::new, |modifier| grouping_labels(labels, modifier)));
        let Some(statistic) = statistic else {
            let selected = groups
                .values()
                .flat_map(|group| select_top(group, &parameters, name == "topk"));
            return crate::functions::sorted(Vector::from_series(selected)?, name == "topk");
        };
        Vector::from_series(groups.into_iter().map(|(labels, group)| {
            let values = parameters.iter().enumerate().map(|(step, parameter)| {
                let mut present = Vec::from_iter(group.iter().filter_map(|series| series.values[step]));
                (!present.is_empty()).then(|| statistic(&mut present, *parameter))
            });
            StepSeries {
                labels,
                values: values.collect(),
            }
        }))
    }
}
