package meridian

import (
	"errors"
	"strconv"
)

// RegistryCode identifies an error of the schema registry. It equals the `error_code` of the registry's REST API.
type RegistryCode int

// The schema registry's error codes.
const (
	RegistryIncompatible          RegistryCode = 409
	RegistrySubjectNotFound       RegistryCode = 40401
	RegistryVersionNotFound       RegistryCode = 40402
	RegistrySchemaNotFound        RegistryCode = 40403
	RegistrySubjectSoftDeleted    RegistryCode = 40404
	RegistrySubjectNotSoftDeleted RegistryCode = 40405
	RegistryVersionSoftDeleted    RegistryCode = 40406
	RegistryVersionNotSoftDeleted RegistryCode = 40407
	RegistryInvalidSchema         RegistryCode = 42201
	RegistryInvalidVersion        RegistryCode = 42202
	RegistryInvalidCompatibility  RegistryCode = 42203
	RegistryInvalidMode           RegistryCode = 42204
	RegistryOperationNotPermitted RegistryCode = 42205
	RegistryReferenced            RegistryCode = 42206
	RegistryInvalidSubject        RegistryCode = 42208
)

// RegistryCodeOf returns the schema registry's code for the [*Error] in err's chain, or 0 if there is none.
func RegistryCodeOf(err error) RegistryCode {
	var e *Error
	if !errors.As(err, &e) {
		return 0
	}
	code, _ := strconv.Atoi(e.Details["registry_code"])
	return RegistryCode(code)
}
