// Command terraform-provider-meridian is the Terraform provider for Meridian.
package main

import (
	"flag"
	"log"
	"os"
	runtime "runtime/debug"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
	"github.com/hashicorp/terraform-plugin-go/tfprotov6/tf6server"

	"meridian.internal/meridian.git/terraform/provider/internal/provider"
)

// version is set by the build.
var version = "dev"

func main() {
	// Thousands of resources mean thousands of short calls on a small heap. With the default GC target, collection would take much of a
	// plan's time.
	runtime.SetGCPercent(400)
	quietSDKLogs()
	debug := flag.Bool("debug", false, "wait for a debugger, and print the settings that attach Terraform to this process")
	flag.Parse()
	var options []tf6server.ServeOpt
	if *debug {
		options = append(options, tf6server.WithManagedDebug())
	}
	if err := tf6server.Serve(provider.Address, func() tfprotov6.ProviderServer { return provider.NewServer(version) }, options...); err != nil {
		log.Fatal(err)
	}
}

// quietSDKLogs lowers the SDK's log level unless the user has enabled logging. The SDK writes a dozen lines per call, which take
// Terraform longer to process than the call itself.
func quietSDKLogs() {
	if os.Getenv("TF_LOG") != "" || os.Getenv("TF_LOG_PROVIDER") != "" {
		return
	}
	for _, name := range []string{"TF_LOG_SDK", "TF_LOG_SDK_PROTO", "TF_LOG_SDK_FRAMEWORK"} {
		if _, isSet := os.LookupEnv(name); !isSet {
			_ = os.Setenv(name, "WARN")
		}
	}
}
