// K3s starts an image with the module k3s of Testcontainers, and runs a command with its kubeconfig. The cluster gets a manifest, and an
// image from Docker.
//
//	k3s IMAGE MANIFEST LOADED-IMAGE COMMAND...
package main

import (
	"context"
	"log"
	"os"
	"os/exec"

	"github.com/testcontainers/testcontainers-go/modules/k3s"
)

func main() {
	if len(os.Args) < 5 {
		log.Fatal("usage: k3s IMAGE MANIFEST LOADED-IMAGE COMMAND...")
	}
	ctx := context.Background()
	cluster, err := k3s.Run(ctx, os.Args[1], k3s.WithManifest(os.Args[2]))
	check(err)
	check(cluster.LoadImages(ctx, os.Args[3]))
	kubeconfig, err := cluster.GetKubeConfig(ctx)
	check(err)
	check(os.WriteFile(os.Getenv("KUBECONFIG"), kubeconfig, 0o600))
	command := exec.Command(os.Args[4], os.Args[5:]...)
	command.Stdout, command.Stderr = os.Stdout, os.Stderr
	check(command.Run())
	check(cluster.Terminate(ctx))
}

// check leaves the container of a failed run, so that the caller can save its log.
func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
