//! The rollup cache. Every series gets a rollup while there is capacity; after that, series that dashboards query take
//! precedence. This module does no I/O, and times are in milliseconds.

use std::collections::{BTreeMap, HashMap};

use crate::panel::PanelQuery;
use crate::rollup::{MINUTE, ROLLUP_MINUTES, Rollup};

/// Capacity of the cache in series, for all tenants together (72 MB).
const MAX_SERIES: usize = 4000;
/// Time for which a queried series cannot be evicted. This prevents thrashing when dashboards query more series than
/// the cache holds.
const EVICTION_GRACE_PERIOD: i64 = 15 * MINUTE;

enum LoadState {
    /// The rollup needs to be loaded from InfluxDB.
    Pending,
    Loaded(Rollup),
    /// The rollup is reloaded only when it is next queried, because the series' points may never arrive in order.
    Invalidated,
}

struct CacheEntry {
    state: LoadState,
    queried_at: i64,
    written_at: i64,
}

impl CacheEntry {
    const NEW: Self = Self {
        state: LoadState::Pending,
        queried_at: 0,
        written_at: 0,
    };

    fn is_pending(&self) -> bool {
        matches!(self.state, LoadState::Pending)
    }

    /// Returns whether a panel query is waiting for this series to load.
    fn is_awaited(&self) -> bool {
        self.is_pending() && self.queried_at > 0
    }
}

/// The reason why the cache cannot return means.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CacheMiss {
    /// The means will be available once the pending series are loaded.
    NotLoaded,
    /// The cache is full, or a rollup does not go back far enough.
    Uncacheable,
}

/// The cached series, by tenant key and series name.
#[derive(Default)]
pub(crate) struct RollupCache(BTreeMap<String, HashMap<String, CacheEntry>>);

impl RollupCache {
    fn all(&self) -> impl Iterator<Item = &CacheEntry> {
        self.0.values().flat_map(HashMap::values)
    }

    fn free_slots(&self) -> usize {
        MAX_SERIES - self.0.values().map(HashMap::len).sum::<usize>()
    }

    fn retain(&mut self, mut keep: impl FnMut(&CacheEntry) -> bool) {
        self.0.retain(|_, tenant| {
            tenant.retain(|_, series| keep(series));
            !tenant.is_empty()
        });
    }

    pub(crate) fn loaded_count(&self) -> usize {
        self.all()
            .filter(|series| matches!(series.state, LoadState::Loaded(_)))
            .count()
    }

    /// Updates the cache with points that InfluxDB has stored, given as name, value and time.
    pub(crate) fn add_points<'a>(
        &mut self,
        tenant_key: &str,
        points: impl Iterator<Item = (&'a str, f64, i64)>,
        now: i64,
    ) {
        self.retain(|series| series.queried_at.max(series.written_at) > now - ROLLUP_MINUTES * MINUTE);
        let mut free_slots = self.free_slots();
        let tenant = self.0.entry(tenant_key.to_owned()).or_default();
        for (name, value, time) in points {
            if let Some(series) = tenant.get_mut(name) {
                series.written_at = now;
                if let LoadState::Loaded(rollup) = &mut series.state
                    && !rollup.add(time, value, 1)
                {
                    series.state = LoadState::Invalidated;
                }
            } else if free_slots > 0 {
                free_slots -= 1;
                tenant.insert(
                    name.to_owned(),
                    CacheEntry {
                        written_at: now,
                        ..CacheEntry::NEW
                    },
                );
            }
        }
    }

    /// Drops a tenant's rollups. Use this when it is unknown which points InfluxDB has stored.
    pub(crate) fn remove_tenant(&mut self, tenant_key: &str) {
        self.0.remove(tenant_key);
    }

    pub(crate) fn is_any_awaited(&self) -> bool {
        self.all().any(CacheEntry::is_awaited)
    }

    /// Returns up to `limit` series of one tenant that need loading, starting with those that queries wait for. Each
    /// series is returned only once.
    pub(crate) fn take_pending(&mut self, limit: usize) -> Option<(String, Vec<String>)> {
        let is_next = if self.is_any_awaited() {
            CacheEntry::is_awaited
        } else {
            CacheEntry::is_pending
        };
        self.0.iter_mut().find_map(|(tenant_key, tenant)| {
            let pending = tenant.iter_mut().filter(|(_, series)| is_next(series));
            let taken = pending.take(limit).map(|(name, series)| {
                series.state = LoadState::Invalidated;
                name.clone()
            });
            let names: Vec<_> = taken.collect();
            (!names.is_empty()).then(|| (tenant_key.clone(), names))
        })
    }

    /// Stores a loaded rollup. No points may have been written since it was loaded.
    pub(crate) fn insert_loaded(&mut self, tenant_key: &str, name: &str, rollup: Rollup) {
        if let Some(series) = self.0.get_mut(tenant_key).and_then(|tenant| tenant.get_mut(name)) {
            series.state = LoadState::Loaded(rollup);
        }
    }

    /// Returns the means of each series for the rows of a panel, if all series are loaded. Missing series are scheduled
    /// for loading.
    pub(crate) fn means(
        &mut self,
        tenant_key: &str,
        names: &[String],
        panel: &PanelQuery,
        now: i64,
    ) -> Result<Vec<Vec<Option<f64>>>, CacheMiss> {
        self.mark_queried(tenant_key, names, now);
        let mut rollups = Vec::new();
        for name in names {
            match self
                .0
                .get(tenant_key)
                .and_then(|tenant| tenant.get(name))
                .map(|series| &series.state)
            {
                Some(LoadState::Loaded(rollup)) if rollup.covers(&panel.minutes) => rollups.push(rollup),
                Some(LoadState::Pending) => {}
                _ => return Err(CacheMiss::Uncacheable),
            }
        }
        if rollups.len() < names.len() {
            return Err(CacheMiss::NotLoaded);
        }
        let rows: Vec<_> = panel.rows().collect();
        let means = |rollup: &Rollup| rows.iter().map(|(_, minutes)| rollup.mean(minutes)).collect();
        Ok(rollups.into_iter().map(means).collect())
    }

    fn mark_queried(&mut self, tenant_key: &str, names: &[String], now: i64) {
        if names.len() > MAX_SERIES {
            return;
        }
        let mut missing = Vec::new();
        for name in names {
            match self.0.get_mut(tenant_key).and_then(|tenant| tenant.get_mut(name)) {
                Some(series) => {
                    series.queried_at = now;
                    if matches!(series.state, LoadState::Invalidated) {
                        series.state = LoadState::Pending;
                    }
                }
                None => missing.push(name),
            }
        }
        let is_evictable = |series: &CacheEntry| series.queried_at < now - EVICTION_GRACE_PERIOD;
        let mut to_evict = missing.len().saturating_sub(self.free_slots());
        if missing.is_empty() || self.all().filter(|series| is_evictable(series)).count() < to_evict {
            return;
        }
        self.retain(|series| {
            let is_evicted = to_evict > 0 && is_evictable(series);
            to_evict -= usize::from(is_evicted);
            !is_evicted
        });
        let new = missing.into_iter().map(|name| {
            (
                name.clone(),
                CacheEntry {
                    queried_at: now,
                    ..CacheEntry::NEW
                },
            )
        });
        self.0.entry(tenant_key.to_owned()).or_default().extend(new);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::panel::tests::{NOW, panel};

    fn load_all(rollups: &mut RollupCache) {
        while let Some((tenant_key, names)) = rollups.take_pending(100) {
            for name in names {
                rollups.insert_loaded(&tenant_key, &name, Rollup::since(NOW / MINUTE - 200));
            }
        }
    }

    fn query(
        rollups: &mut RollupCache,
        tenant_key: &str,
        names: &[String],
        now: i64,
    ) -> Result<Vec<Vec<Option<f64>>>, CacheMiss> {
        let panel = panel("SELECT mean(value) FROM /./ WHERE time > now() - 1h GROUP BY time(1h)").unwrap();
        rollups.means(tenant_key, names, &panel, now)
    }

    #[test]
    fn out_of_order_point_causes_reload_on_next_query() {
        let mut rollups = RollupCache::default();
        let names = ["a".to_owned()];
        rollups.add_points("ours", [("a", 9.0, 0)].into_iter(), NOW);
        load_all(&mut rollups);
        rollups.add_points("ours", [("a", 1.0, NOW - 1), ("a", 2.0, NOW)].into_iter(), NOW);
        assert_eq!(query(&mut rollups, "ours", &names, NOW).unwrap(), [[None, Some(1.5)]]);
        rollups.add_points("ours", [("a", 3.0, NOW)].into_iter(), NOW);
        assert_eq!(rollups.take_pending(9), None);
        assert_eq!(query(&mut rollups, "ours", &names, NOW), Err(CacheMiss::NotLoaded));
        assert_eq!(rollups.take_pending(9), Some(("ours".into(), names.to_vec())));
    }

    #[test]
    fn awaited_series_load_first() {
        let mut rollups = RollupCache::default();
        let names = ["b".to_owned()];
        for tenant_key in ["ours", "theirs"] {
            rollups.add_points(tenant_key, [("a", 1.0, NOW), ("b", 1.0, NOW)].into_iter(), NOW);
        }
        assert!(!rollups.is_any_awaited());
        assert_eq!(query(&mut rollups, "theirs", &names, NOW), Err(CacheMiss::NotLoaded));
        assert_eq!(rollups.take_pending(9), Some(("theirs".into(), names.to_vec())));
        assert!(!rollups.is_any_awaited());
        assert_eq!(rollups.take_pending(9).unwrap().1.len(), 2);
    }

    #[test]
    fn queried_series_get_and_keep_cache_slots() {
        let mut rollups = RollupCache::default();
        let names: Vec<String> = (0..MAX_SERIES + 9).map(|number| number.to_string()).collect();
        rollups.add_points("ours", names.iter().map(|name| (name.as_str(), 1.0, NOW)), NOW);
        let mut is_served = |tenant_key, names, now| {
            let is_cacheable = query(&mut rollups, tenant_key, names, now) != Err(CacheMiss::Uncacheable);
            load_all(&mut rollups);
            assert_eq!(rollups.loaded_count(), MAX_SERIES);
            assert_eq!(query(&mut rollups, tenant_key, names, now).is_ok(), is_cacheable);
            is_cacheable
        };
        assert!(!is_served("ours", &names, NOW));
        assert!(is_served("ours", &names[9..], NOW));
        assert!(!is_served("theirs", &names[9..10], NOW));
        assert!(is_served("theirs", &names[9..10], NOW + 2 * EVICTION_GRACE_PERIOD));
        rollups.add_points("ours", [].into_iter(), NOW + 2 * ROLLUP_MINUTES * MINUTE);
        assert_eq!(rollups.loaded_count(), 0);
    }
}
