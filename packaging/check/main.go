// Program check validates the files that we generate for other programs as strictly as those
// programs do.
//
//	check compose FILE          a compose file, by the library of `docker compose`
//	check chart FILE [NEXT]     manifests that Helm rendered, by the rules of the API server of
//	                            Kubernetes; those in NEXT must be a permitted change of the first
//	check json FILE             manifests as JSON, a line each
//
// The program prints every error and exits with 1, or prints what it has read.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/compose-spec/compose-go/v2/cli"
	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/util/validation/field"
	"k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/kubernetes/pkg/api/legacyscheme"
	"k8s.io/kubernetes/pkg/api/pod"
	"k8s.io/kubernetes/pkg/apis/apps"
	_ "k8s.io/kubernetes/pkg/apis/apps/install"
	appsrules "k8s.io/kubernetes/pkg/apis/apps/validation"
	"k8s.io/kubernetes/pkg/apis/core"
	_ "k8s.io/kubernetes/pkg/apis/core/install"
	corerules "k8s.io/kubernetes/pkg/apis/core/validation"
	"k8s.io/kubernetes/pkg/apis/networking"
	_ "k8s.io/kubernetes/pkg/apis/networking/install"
	networkingrules "k8s.io/kubernetes/pkg/apis/networking/validation"
	"k8s.io/kubernetes/pkg/apis/policy"
	_ "k8s.io/kubernetes/pkg/apis/policy/install"
	policyrules "k8s.io/kubernetes/pkg/apis/policy/validation"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(args []string) error {
	switch {
	case len(args) == 2 && args[0] == "compose":
		return compose(args[1])
	case len(args) == 2 && args[0] == "chart":
		return chart(args[1], args[1])
	case len(args) == 3 && args[0] == "chart":
		return chart(args[1], args[2])
	case len(args) == 2 && args[0] == "json":
		return eachDocument(args[1], func(document []byte) error {
			text, err := yaml.ToJSON(document)
			fmt.Println(string(text))
			return err
		})
	}
	return errors.New("usage: check compose FILE | check chart FILE [NEXT] | check json FILE")
}

func compose(file string) error {
	options, err := cli.NewProjectOptions([]string{file}, cli.WithOsEnv)
	if err != nil {
		return err
	}
	project, err := options.LoadProject(context.Background())
	if err != nil {
		return err
	}
	fmt.Println("services:", project.ServiceNames())
	return nil
}

func chart(file, next string) error {
	before, err := read(file)
	if err != nil {
		return err
	}
	after, err := read(next)
	if err != nil {
		return err
	}
	var wrong []error
	for name, object := range after {
		if complaints := validate(object, before[name]).ToAggregate(); complaints != nil {
			wrong = append(wrong, fmt.Errorf("%s: %w", name, complaints))
		}
		fmt.Println(name)
	}
	return errors.Join(wrong...)
}

// read decodes every document of a file. Unknown and repeated fields are errors.
func read(file string) (map[string]runtime.Object, error) {
	strict := serializer.NewCodecFactory(legacyscheme.Scheme, serializer.EnableStrict).UniversalDecoder()
	objects := map[string]runtime.Object{}
	err := eachDocument(file, func(document []byte) error {
		object, kind, err := strict.Decode(document, nil, nil)
		if err != nil {
			return fmt.Errorf("%s: %w in\n%s", file, err, document)
		}
		stored, err := meta.Accessor(object)
		if err != nil {
			return err
		}
		// Set the fields that the API server would add.
		stored.SetNamespace("default")
		stored.SetResourceVersion("1")
		objects[kind.Kind+" "+stored.GetName()] = object
		return nil
	})
	return objects, err
}

func eachDocument(file string, do func([]byte) error) error {
	text, err := os.Open(file)
	if err != nil {
		return err
	}
	defer text.Close()
	documents := yaml.NewYAMLReader(bufio.NewReader(text))
	for {
		document, err := documents.Read()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err == nil {
			err = do(document)
		}
		if err != nil {
			return err
		}
	}
}

// validate returns the errors that the API server would report for the object, or for the update
// from old if old is set.
func validate(object, old runtime.Object) field.ErrorList {
	switch new := object.(type) {
	case *apps.StatefulSet:
		options := pod.GetValidationOptionsFromPodTemplate(&new.Spec.Template, nil)
		set := appsrules.StatefulSetValidationOptions{}
		wrong := appsrules.ValidateStatefulSet(new, set, options)
		if old, ok := old.(*apps.StatefulSet); ok {
			wrong = append(wrong, appsrules.ValidateStatefulSetUpdate(new, old, set, options)...)
		}
		return wrong
	case *apps.Deployment:
		options := pod.GetValidationOptionsFromPodTemplate(&new.Spec.Template, nil)
		wrong := appsrules.ValidateDeployment(new, options)
		if old, ok := old.(*apps.Deployment); ok {
			wrong = append(wrong, appsrules.ValidateDeploymentUpdate(new, old, options)...)
		}
		return wrong
	case *core.PersistentVolumeClaim:
		options := corerules.ValidationOptionsForPersistentVolumeClaimCreate()
		wrong := corerules.ValidatePersistentVolumeClaim(new, options)
		if old, ok := old.(*core.PersistentVolumeClaim); ok {
			wrong = append(wrong, corerules.ValidatePersistentVolumeClaimUpdate(new, old, options)...)
		}
		return wrong
	case *core.Service:
		if new.Spec.ClusterIP != "" {
			// Set the fields that the API server would add.
			new.Spec.ClusterIPs = []string{new.Spec.ClusterIP}
		}
		return corerules.ValidateServiceCreate(new)
	case *networking.NetworkPolicy:
		return networkingrules.ValidateNetworkPolicy(new, networkingrules.NetworkPolicyValidationOptions{})
	case *policy.PodDisruptionBudget:
		return policyrules.ValidatePodDisruptionBudget(new, policyrules.PodDisruptionBudgetValidationOptions{})
	}
	return field.ErrorList{field.Invalid(field.NewPath("kind"), fmt.Sprintf("%T", object), "add its rules to this program")}
}
