SELECT row_id, tenant_name, id, jsonb_path_query_array(labels, '$[*] ? (@.key == "csys-obj-parent").value') AS parents
FROM deployments WHERE labels @> '[{"key": "csys-obj-parent"}]'
