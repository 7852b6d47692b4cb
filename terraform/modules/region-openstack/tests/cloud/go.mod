module meridian.internal/terraform/cloud

go 1.27.0

require go.yaml.in/yaml/v4 v4.0.0
