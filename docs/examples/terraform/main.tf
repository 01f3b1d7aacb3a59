# `terraform_data` is built into Terraform, so this module needs no provider and no credentials.
variable "greeting" {
  type = string
}

resource "terraform_data" "page" {
  input = var.greeting
}

output "page_id" {
  value = terraform_data.page.id
}

output "greeting" {
  value = terraform_data.page.output
}
