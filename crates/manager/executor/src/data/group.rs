//! `get_group_capability`: what the deployments of a group offer.

use conclave_blueprint::functions::into_capability;
use conclave_blueprint::{Class, Fault, Map, Value};
use conclave_store::GroupMember;

use super::known::Known;

/// Before the name of a capability: the values are wanted by deployment.
const BY_DEPLOYMENT: &str = "deployment_id:";

/// The value of each deployment that has any of the capabilities: a list in the order of their ids, or a mapping by id. Where several
/// capabilities are asked for, each value is a list of them, with null for what the deployment lacks.
pub(super) fn capability(known: &Known<'_>, path: &[Value]) -> Result<Value, Fault> {
    let [group, asked, way @ ..] = path else {
        return Err(illegal("a group and a capability are expected"));
    };
    let group = group.as_str().ok_or_else(|| illegal("the group ID must be a string"))?;
    let (by_deployment, names) = match asked {
        Value::List(names) => (false, names.iter().map(Value::as_str).collect()),
        single => {
            let name = single.as_str().unwrap_or_default();
            match name.strip_prefix(BY_DEPLOYMENT) {
                Some(name) => (true, Some(vec![name])),
                None => (false, Some(vec![name])),
            }
        }
    };
    let names = names.ok_or_else(|| illegal("capability names must be strings"))?;
    let value_of = |member: &GroupMember, name: &str| {
        if !member.capabilities.iter().any(|known| known == name) {
            return Ok(Value::Null);
        }
        let value = known.capability_of(&member.deployment, name)?;
        into_capability(&member.deployment, &Value::from(name), &value, way)
    };
    let mut values: Vec<(&str, Result<Value, Fault>)> = Vec::new();
    for member in known.group(group)? {
        if !names
            .iter()
            .any(|name| member.capabilities.iter().any(|known| known == name))
        {
            continue;
        }
        // All are looked at before the first fault ends it, so that all that is missing is read at once.
        let mut of_member: Vec<Result<Value, Fault>> = names.iter().map(|name| value_of(member, name)).collect();
        let value = match of_member.len() {
            1 => of_member.remove(0),
            _ => of_member
                .into_iter()
                .collect::<Result<Vec<Value>, Fault>>()
                .map(Value::from),
        };
        values.push((&member.deployment, value));
    }
    if by_deployment {
        let by_id = values.into_iter().map(|(id, value)| Ok((id, value?)));
        return by_id.collect::<Result<Map, Fault>>().map(Value::Map);
    }
    let values: Result<Vec<Value>, Fault> = values.into_iter().map(|(_, value)| value).collect();
    values.map(Value::from)
}

fn illegal(why: &str) -> Fault {
    let message = format!("Unable to evaluate get_group_capability function: {why}");
    Fault::new(Class::FunctionEvaluation, message, "")
}
