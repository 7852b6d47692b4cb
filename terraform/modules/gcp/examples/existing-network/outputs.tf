output "endpoints" {
  description = "gRPC and Kafka addresses, by region."
  value       = module.bus.endpoints
}

output "tls_ca_pem" {
  description = "The CA certificate that clients must trust."
  value       = module.bus.tls_ca_pem
}

output "owner_key_secret" {
  description = "The secret that holds the owner's API key."
  value       = module.bus.owner_key_secret
}

output "bus" {
  description = "The cluster's endpoints, CA certificate and other outputs."
  value       = module.bus
}
