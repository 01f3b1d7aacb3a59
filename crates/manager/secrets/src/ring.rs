//! The ring of keys: which there are, and which one seals. Pure.
//!
//! Each key is a setting of its own, under a name that nobody else chooses. So two nodes that make one at the same time overwrite
//! nothing: whatever either of them has sealed opens, and from then on both seal with the same one.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use conclave_net::{ClusterKey, NetError, SealKey};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::agreement::Settings;

/// The settings that hold a key each; the key's id follows.
const KEY_SETTING: &str = "secrets.key.";
const ID_BYTES: usize = 16;

/// A key as it is agreed on.
#[derive(Serialize, Deserialize)]
struct AgreedKey {
    generation: u64,
    /// The order to rotate that it was made for.
    order: Option<Uuid>,
    /// The key, sealed with the cluster's; base64.
    sealed: String,
}

struct Key {
    generation: u64,
    order: Option<Uuid>,
    key: SealKey,
}

/// All keys that the cluster has.
pub(crate) struct KeyRing(BTreeMap<Uuid, Key>);

impl KeyRing {
    /// Takes the keys out of the settings.
    pub(crate) fn open(settings: &Settings, cluster: &ClusterKey) -> Result<Self, String> {
        let first = KEY_SETTING.to_owned();
        let agreed = settings
            .range(first..)
            .map_while(|(name, value)| Some((name.strip_prefix(KEY_SETTING)?, value)));
        let keys = agreed.map(|(id, value)| {
            let fault = |why: String| format!("the setting {KEY_SETTING}{id} does not contain a valid key: {why}");
            let id: Uuid = id.parse().map_err(|error: uuid::Error| fault(error.to_string()))?;
            let agreed: AgreedKey = serde_json::from_value(value.clone()).map_err(|error| fault(error.to_string()))?;
            let sealed = STANDARD
                .decode(&agreed.sealed)
                .map_err(|error| fault(error.to_string()))?;
            let bytes = cluster.open(&sealed).map_err(|error| fault(error.to_string()))?;
            let key = Key {
                generation: agreed.generation,
                order: agreed.order,
                key: SealKey::from_bytes(&bytes).map_err(|error| fault(error.to_string()))?,
            };
            Ok((id, key))
        });
        keys.collect::<Result<_, String>>().map(Self)
    }

    /// A key of the next generation: the name of its setting, and the setting.
    pub(crate) fn next(&self, order: Option<Uuid>, cluster: &ClusterKey) -> Result<(String, Value), NetError> {
        let key = SealKey::generate()?;
        let agreed = AgreedKey {
            generation: self.generation() + 1,
            order,
            sealed: STANDARD.encode(cluster.seal(key.as_bytes())?),
        };
        let value = serde_json::to_value(agreed).unwrap_or_default();
        Ok((format!("{KEY_SETTING}{}", Uuid::new_v4()), value))
    }

    /// The key that seals: the latest; of two of one generation, all nodes take the same.
    fn current_key(&self) -> Option<(Uuid, &Key)> {
        let keys = self.0.iter().map(|(id, key)| (*id, key));
        keys.max_by_key(|(id, key)| (key.generation, *id))
    }

    /// The id of the key that seals.
    pub(crate) fn current(&self) -> Option<Uuid> {
        self.current_key().map(|(id, _)| id)
    }

    /// The generation of the key that seals; 0 when there is none.
    pub(crate) fn generation(&self) -> u64 {
        self.current_key().map_or(0, |(_, key)| key.generation)
    }

    /// Whether a key was made for this order.
    pub(crate) fn has_obeyed(&self, order: Uuid) -> bool {
        self.0.values().any(|key| key.order == Some(order))
    }

    /// Seals a text for a place; `None` while there is no key.
    pub(crate) fn seal(&self, text: &[u8], place: &[u8]) -> Option<Result<Vec<u8>, NetError>> {
        let (id, key) = self.current_key()?;
        let sealed = key.key.seal(text, place);
        Some(sealed.map(|sealed| [id.as_bytes().as_slice(), &sealed].concat()))
    }

    /// Opens a sealed text; `None` when its key is not in the ring.
    pub(crate) fn open_text(&self, sealed: &[u8], place: &[u8]) -> Option<Result<Vec<u8>, NetError>> {
        let (id, sealed) = sealed.split_first_chunk::<ID_BYTES>()?;
        let key = self.0.get(&Uuid::from_bytes(*id))?;
        Some(key.key.open(sealed, place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(settings: &mut Settings, cluster: &ClusterKey, order: Option<Uuid>) {
        let (name, value) = KeyRing::open(settings, cluster).unwrap().next(order, cluster).unwrap();
        settings.insert(name, value);
    }

    #[test]
    fn two_first_keys_end_as_one_and_lose_nothing() {
        let cluster = ClusterKey::generate().unwrap();
        let (mut one, mut other) = (Settings::new(), Settings::new());
        add(&mut one, &cluster, None);
        add(&mut other, &cluster, None);
        let sealed_by = |settings: &Settings, text: &[u8]| {
            let ring = KeyRing::open(settings, &cluster).unwrap();
            ring.seal(text, b"p").unwrap().unwrap()
        };
        let (of_one, of_other) = (sealed_by(&one, b"1"), sealed_by(&other, b"2"));
        let both = one.clone().union(other.clone());
        let ring = KeyRing::open(&both, &cluster).unwrap();
        assert_eq!(ring.generation(), 1);
        assert_eq!(ring.open_text(&of_one, b"p").unwrap().unwrap(), b"1");
        assert_eq!(ring.open_text(&of_other, b"p").unwrap().unwrap(), b"2");
        let other_way = other.union(one);
        assert_eq!(KeyRing::open(&other_way, &cluster).unwrap().current(), ring.current());
    }

    #[test]
    fn a_new_key_seals_and_the_old_ones_open() {
        let cluster = ClusterKey::generate().unwrap();
        let mut settings = Settings::from_iter([("secrets.rotation".to_owned(), Value::Null), ("t".into(), 1.into())]);
        assert!(KeyRing::open(&settings, &cluster).unwrap().seal(b"x", b"p").is_none());
        add(&mut settings, &cluster, None);
        let first = KeyRing::open(&settings, &cluster).unwrap();
        let sealed = first.seal(b"x", b"p").unwrap().unwrap();
        let order = Uuid::new_v4();
        add(&mut settings, &cluster, Some(order));
        let second = KeyRing::open(&settings, &cluster).unwrap();
        assert_eq!((first.generation(), second.generation()), (1, 2));
        assert!(second.has_obeyed(order) && !first.has_obeyed(order));
        assert_eq!(second.open_text(&sealed, b"p").unwrap().unwrap(), b"x");
        assert!(
            second.open_text(&sealed, b"q").unwrap().is_err(),
            "moved to another place"
        );
        let anew = second.seal(b"x", b"p").unwrap().unwrap();
        assert!(first.open_text(&anew, b"p").is_none());
        assert!(second.open_text(b"short", b"p").is_none());
        assert!(KeyRing::open(&settings, &ClusterKey::generate().unwrap()).is_err());
    }
}
