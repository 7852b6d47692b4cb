output "tenant" {
  description = "Name of the team's tenant."
  value       = meridian_tenant.team.name
}

output "streams" {
  description = "Number of partitions, by stream name."
  value       = { for name, stream in meridian_stream.team : name => stream.effective_partitions }
}

output "environment" {
  description = "Environment variables for each service, as read by the clients and the `meridian` command. MERIDIAN_API_KEY_FILE is the path on the machine that ran Terraform."
  value = {
    for name, service in local.services : name => merge(
      { MERIDIAN_ENDPOINT = join(",", flatten([for region in local.client_regions : data.meridian_regions.all.endpoints[region]])) },
      var.tls_ca == null ? {} : { MERIDIAN_TLS_CA = var.tls_ca },
      service.api_key && local.keys_in_files ? { MERIDIAN_API_KEY_FILE = meridian_api_key.team[name].file } : {},
    )
  }
}

output "api_keys" {
  description = "API key of each service, if `keys_in_state` is true. Pass the keys to a secret store's resource."
  value       = { for name, key in meridian_api_key.team : name => key.secret if var.keys_in_state }
  sensitive   = true
}

output "principals" {
  description = "Principal of each service. Other teams use it to grant the service access to their streams."
  value       = { for name, account in meridian_service_account.team : name => account.principal }
}
