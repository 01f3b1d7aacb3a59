SELECT p.id::text AS id, p.tenant_name, p.visibility, u.username AS created_by, p.uploaded_at, p.title, p.package_name,
    p.package_version, p.archive_name, p.package_source, p.supported_platform, p.distribution, p.distribution_version,
    p.distribution_release,
    jsonb_build_object({fields}) AS object
FROM plugins p
JOIN users u ON u.id = p.created_by
