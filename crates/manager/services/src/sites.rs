//! Sites, which are the locations of deployments.

use conclave_model::{CreateSite, New, Site, SiteName, UpdateSite};
use conclave_store::{ListQuery, Location, NewSite, Resource, SiteChange};

use crate::{Error, Result, Session};

impl Session {
    pub async fn site_create(&self, name: New<SiteName>, request: CreateSite) -> Result<Site> {
        let new = NewSite {
            tenant: self.writable_tenant()?,
            name: SiteName::clone(&name),
            location: parse_location(&request.location.unwrap_or_default())?,
            visibility: self.visibility(&request.visibility)?.unwrap_or_default(),
        };
        self.store.site_create(&new).await?;
        self.read(&name).await
    }

    pub async fn site_update(&self, name: SiteName, request: UpdateSite) -> Result<Site> {
        let target = self.modifiable(&name).await?;
        let change = SiteChange {
            name: request.new_name.map(|name| name.into_inner().0),
            location: request.settings.location.as_deref().map(parse_location).transpose()?,
            visibility: self.visibility(&request.settings.visibility)?,
        };
        if change.name.is_none() && change.location.is_none() && change.visibility.is_none() {
            return Err(Error::bad_request("one of location, visibility, new_name is required"));
        }
        self.store.site_update(&target, &change).await?;
        self.read(change.name.as_deref().unwrap_or(&name)).await
    }

    pub async fn site_delete(&self, name: SiteName) -> Result<Site> {
        let target = self.modifiable(&name).await?;
        let at_site = ListQuery::all(self.scope()).with("site_name", &name);
        let detached = self.matching_ids(Resource::DEPLOYMENTS, at_site).await?;
        self.affected.add_all(Resource::DEPLOYMENTS, detached);
        let site = self.get(name).await?;
        self.store.site_delete(&target).await?;
        Ok(site)
    }
}

/// Parses `latitude,longitude`. An empty string means no location.
fn parse_location(text: &str) -> Result<Option<Location>> {
    if text.is_empty() {
        return Ok(None);
    }
    let degrees = |part: &str, max: f64| {
        part.trim()
            .parse()
            .ok()
            .filter(|degrees: &f64| degrees.abs() <= max)
            // Adding 0 normalizes -0 to 0.
            .map(|degrees| degrees + 0.0)
    };
    let coordinates = text.split_once(',');
    let coordinates =
        coordinates.and_then(|(latitude, longitude)| Some((degrees(latitude, 90.0)?, degrees(longitude, 180.0)?)));
    coordinates.map(Some).ok_or_else(|| {
        Error::bad_request(format!(
            "location: {text:?} is invalid; expected a latitude from -90 to 90 and a longitude from -180 to 180, \
             such as 32.071072,34.787274"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn location_must_be_valid_coordinates() {
        assert_eq!(parse_location("32.07, -34").unwrap(), Some((32.07, -34.0)));
        assert_eq!(parse_location("").unwrap(), None);
        for invalid in ["32", "32,", "a,b", "91,0", "0,-181", "nan,0", "1,2,3"] {
            assert!(parse_location(invalid).is_err(), "{invalid}");
        }
    }
}
